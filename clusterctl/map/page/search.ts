// This module finds workloads by workload, service, namespace or cluster name. It has no side effects.
import { idleServices } from "./mesh.ts";
import type { Mesh, MeshWorkload } from "./mesh.ts";

const MAX_RESULTS = 12;

export type Result = { workload: MeshWorkload; text: string; detail: string };

/** Returns the best matches. Every query word must match, and a match at the start of a name ranks higher. */
export function search(mesh: Mesh, query: string): Result[] {
  const words = query
    .toLowerCase()
    .split(/[\s/]+/)
    .filter(Boolean);
  if (words.length === 0) return [];

  const scoredResults: { result: Result; score: number }[] = [];
  for (const workload of [...mesh.workloads.values(), ...idleServices(mesh)]) {
    const score = words.reduce((sum, word) => sum + scoreOf(workload, word), 0);
    if (score === Infinity) continue;

    const detail = [workload.cluster, workload.namespace].filter(Boolean).join("/");
    scoredResults.push({ result: { workload, text: workload.name, detail }, score });
  }

  const compareNames = (a: Result, b: Result) => a.text.localeCompare(b.text) || a.detail.localeCompare(b.detail);
  scoredResults.sort((a, b) => a.score - b.score || compareNames(a.result, b.result));
  return scoredResults.slice(0, MAX_RESULTS).map(({ result }) => result);
}

/** Scores a workload against one query word. Lower is better: 0 is an exact match and Infinity is no match. */
function scoreOf({ name, namespace, cluster, services }: MeshWorkload, word: string): number {
  const workloadName = name.toLowerCase();
  if (workloadName === word) return 0;
  if (workloadName.startsWith(word)) return 1;
  if (services.some((service) => service.toLowerCase().includes(word))) return 2;
  if (workloadName.includes(word)) return 3;
  return [namespace, cluster].some((part) => part.toLowerCase().startsWith(word)) ? 4 : Infinity;
}
