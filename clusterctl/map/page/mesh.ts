// The state of the mesh, computed from the messages of the server. Pure.
import { Kind } from "./protocol.ts";
import type { ClusterStatus, Drop, Requests, Status, Traffic, TrafficEdge, Workload } from "./protocol.ts";

/** Points of the charts: six minutes with an interval of two seconds. */
const HISTORY = 180;
/** Connections without traffic for so long are forgotten. */
const FORGET_AFTER_MILLIS = 600_000;

export type Mesh = {
  clusters: Map<string, Cluster>;
  /** The ends of all links. */
  workloads: Map<string, MeshWorkload>;
  /** Traffic between two workloads. */
  links: Map<string, Link>;
  /** When the last traffic was received, in milliseconds. */
  updatedAt: number | null;
  missingNodes: string[];
  lostEvents: number;
  omittedEdges: number;
};

export type Cluster = { name: string; status: ClusterStatus | null; unreachable: string | null };

export type MeshWorkload = Workload & {
  id: string;
  /** NAMESPACE/NAME of the services that it is a backend of. */
  services: string[];
};

export type Link = {
  id: string;
  source: string;
  destination: string;
  /** The last interval, by service and port. Without traffic, all numbers are 0. */
  calls: Call[];
  /** Connections per second in each interval, the newest last. */
  rates: number[];
  lastActiveAt: number;
};

export type Call = {
  service: string;
  port: number;
  protocol: string;
  /** New connections per second. */
  rate: number;
  p50: number;
  p99: number;
  /** Packets per second. */
  drops: Drop[];
  /** Per second. A call that has them has no connections. */
  requests?: Requests;
};

export const EMPTY: Mesh = {
  clusters: new Map(),
  workloads: new Map(),
  links: new Map(),
  updatedAt: null,
  missingNodes: [],
  lostEvents: 0,
  omittedEdges: 0,
};

const PREFIXES = ["pod", "node", "world", "service"];

export function workloadId({ cluster, namespace, name, kind }: Workload): string {
  return `${PREFIXES[kind]}:${cluster}/${namespace}/${name}`;
}

export const linkId = (source: string, destination: string): string => JSON.stringify([source, destination]);

/** Returns the mesh after an interval. */
export function withTraffic(mesh: Mesh, traffic: Traffic, now: number): Mesh {
  const seconds = Math.max(traffic.intervalMillis, 1) / 1000;
  const workloads = new Map(mesh.workloads);
  const active = new Map<string, { source: string; destination: string; edges: TrafficEdge[] }>();
  for (const edge of traffic.edges) {
    if (!edge.source || !edge.destination) continue;
    const source = know(workloads, edge.source, "");
    const destination = know(workloads, edge.destination, edge.service);
    const id = linkId(source, destination);
    const known = active.get(id);
    if (known) known.edges.push(edge);
    else active.set(id, { source, destination, edges: [edge] });
  }
  const links = new Map<string, Link>();
  for (const [id, link] of mesh.links) {
    if (active.has(id) || now - link.lastActiveAt < FORGET_AFTER_MILLIS) links.set(id, quiet(link));
  }
  for (const [id, { source, destination, edges }] of active) {
    const calls = edges.map((edge) => call(edge, seconds));
    const rate = calls.reduce((sum, call) => sum + call.rate, 0);
    const rates = links.get(id)?.rates.slice(0, -1) ?? [];
    links.set(id, { id, source, destination, calls, rates: [...rates, rate], lastActiveAt: now });
  }
  // Without its links, a workload is not drawn. Its services have to count as idle again.
  const linked = new Set([...links.values()].flatMap((link) => [link.source, link.destination]));
  for (const id of workloads.keys()) if (!linked.has(id)) workloads.delete(id);
  const { missingNodes, lostEvents, omittedEdges } = traffic;
  return { ...mesh, workloads, links, updatedAt: now, missingNodes, lostEvents, omittedEdges };
}

function call(edge: TrafficEdge, seconds: number): Call {
  return {
    service: edge.service,
    port: edge.port,
    protocol: edge.protocol,
    rate: edge.connections / seconds,
    p50: edge.latencyP50Micros,
    p99: edge.latencyP99Micros,
    drops: edge.drops.map((drop) => ({ ...drop, packets: drop.packets / seconds })),
    ...requests(edge, seconds),
  };
}

/** If both sides have seen the requests, each counts once, with the time of the client. */
function requests({ sent, received }: TrafficEdge, seconds: number): Pick<Call, "requests"> {
  const seen = sent ?? received;
  if (!seen) return {};
  const denied = ((sent?.denied ?? 0) + (received?.denied ?? 0)) / seconds;
  return { requests: { ...seen, count: seen.count / seconds, failed: seen.failed / seconds, denied } };
}

/** The link after an interval without traffic. */
function quiet(link: Link): Link {
  const connections = link.calls.filter((call) => !call.requests);
  const calls = connections.map((call) => ({ ...call, rate: 0, p50: 0, p99: 0, drops: [] }));
  return { ...link, calls, rates: [...link.rates.slice(1 - HISTORY), 0] };
}

/** Adds a workload, and a service that it is a backend of. Returns its ID. */
function know(workloads: Map<string, MeshWorkload>, workload: Workload, service: string): string {
  const id = workloadId(workload);
  const known = workloads.get(id);
  if (!known) {
    workloads.set(id, { ...workload, id, services: service ? [service] : [] });
  } else if (service && !known.services.includes(service)) {
    workloads.set(id, { ...known, services: [...known.services, service].sort() });
  }
  return id;
}

/** Returns the mesh with the state of its clusters. */
export function withStatus(mesh: Mesh, status: Status): Mesh {
  const clusters = new Map<string, Cluster>();
  for (const cluster of status.clusters) {
    clusters.set(cluster.cluster, { name: cluster.cluster, status: cluster, unreachable: null });
  }
  for (const { name, reason } of status.unreachable) {
    clusters.set(name, { name, status: mesh.clusters.get(name)?.status ?? null, unreachable: reason });
  }
  return { ...mesh, clusters };
}

/** Returns the services that no known workload belongs to, as workloads without traffic. */
export function idleServices(mesh: Mesh): MeshWorkload[] {
  const active = new Set<string>();
  for (const { cluster, namespace, name, services } of mesh.workloads.values()) {
    active.add(`${cluster}/${namespace}/${name}`);
    for (const service of services) active.add(`${cluster}/${service}`);
  }
  for (const { source, calls } of mesh.links.values()) {
    const cluster = mesh.workloads.get(source)?.cluster;
    for (const { service } of calls) active.add(`${cluster}/${service}`);
  }
  const found: MeshWorkload[] = [];
  for (const { name: cluster, status } of mesh.clusters.values()) {
    for (const { namespace, name } of status?.services ?? []) {
      if (active.has(`${cluster}/${namespace}/${name}`)) continue;
      const workload = { cluster, namespace, name, kind: Kind.Service };
      found.push({ ...workload, id: workloadId(workload), services: [`${namespace}/${name}`] });
    }
  }
  return found;
}

/** The numbers of several calls together. */
export type Totals = { rate: number; p50: number; p99: number; drops: Drop[]; dropRate: number; requestRate?: number };

/** Latencies are those of the calls with most connections: percentiles cannot be added. */
export function totals(calls: Call[]): Totals {
  const drops = new Map<string, Drop>();
  let [rate, dropRate, busiest] = [0, 0, -1];
  let [p50, p99] = [0, 0];
  for (const call of calls) {
    rate += call.rate;
    if (call.p50 > 0 && call.rate > busiest) [busiest, p50] = [call.rate, call.p50];
    p99 = Math.max(p99, call.p99);
    for (const drop of call.drops) {
      dropRate += drop.packets;
      const known = drops.get(drop.name) ?? { ...drop, packets: 0, policies: [] };
      const policies = [...new Set([...known.policies, ...drop.policies])].sort();
      drops.set(drop.name, { ...known, packets: known.packets + drop.packets, policies });
    }
  }
  const requestRate = calls.reduce((sum, call) => sum + (call.requests?.count ?? 0), 0);
  const sorted = [...drops.values()].sort((a, b) => b.packets - a.packets);
  return { rate, p50, p99, dropRate, drops: sorted, ...(requestRate > 0 && { requestRate }) };
}

/** What happens to connections. It decides colour, line and symbol. */
export type Verdict = "allowed" | "partly dropped" | "dropped" | "quiet";

export function verdict({ rate, dropRate, p50, requestRate }: Omit<Totals, "p99" | "drops">): Verdict {
  // Requests need no new connection.
  if (requestRate) return dropRate > 0 ? "partly dropped" : "allowed";
  // A connection counts when its first packet leaves. Without any response, all of them are dropped.
  if (dropRate > 0) return rate > 0 && p50 > 0 ? "partly dropped" : "dropped";
  return rate > 0 ? "allowed" : "quiet";
}
