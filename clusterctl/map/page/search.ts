// Finds workloads, services, namespaces and clusters by name. Pure.
import { idleServices } from "./mesh.ts";
import type { Mesh, MeshWorkload } from "./mesh.ts";

const MAX_RESULTS = 12;

export type Result = { workload: MeshWorkload; text: string; detail: string };

/** Returns the best matches. All words have to occur, those at the start of a name count more. */
export function search(mesh: Mesh, query: string): Result[] {
  const words = query
    .toLowerCase()
    .split(/[\s/]+/)
    .filter(Boolean);
  if (words.length === 0) return [];
  const scored: { result: Result; score: number }[] = [];
  for (const workload of [...mesh.workloads.values(), ...idleServices(mesh)]) {
    const score = words.reduce((sum, word) => sum + scoreOf(workload, word), 0);
    if (score === Infinity) continue;
    const detail = [workload.cluster, workload.namespace].filter(Boolean).join("/");
    scored.push({ result: { workload, text: workload.name, detail }, score });
  }
  const compare = (a: Result, b: Result) => a.text.localeCompare(b.text) || a.detail.localeCompare(b.detail);
  scored.sort((a, b) => a.score - b.score || compare(a.result, b.result));
  return scored.slice(0, MAX_RESULTS).map(({ result }) => result);
}

/** 0 for the best match, infinite without one. */
function scoreOf({ name, namespace, cluster, services }: MeshWorkload, word: string): number {
  const own = name.toLowerCase();
  if (own === word) return 0;
  if (own.startsWith(word)) return 1;
  if (services.some((service) => service.toLowerCase().includes(word))) return 2;
  if (own.includes(word)) return 3;
  return [namespace, cluster].some((part) => part.toLowerCase().startsWith(word)) ? 4 : Infinity;
}
