// This module computes the state of the mesh from the server's messages. It has no side effects.
import { Kind } from "./protocol.ts";
import type { ClusterStatus, Drop, Requests, Status, Traffic, TrafficEdge, Workload } from "./protocol.ts";

/** Charts keep this many samples, which covers six minutes at an interval of two seconds. */
const HISTORY_LENGTH = 180;
/** A link is removed after it has carried no traffic for this long. */
const FORGET_AFTER_MILLIS = 600_000;

export type Mesh = {
  clusters: Map<string, Cluster>;
  /** Holds every workload that is the source or destination of a link, keyed by workload ID. */
  workloads: Map<string, MeshWorkload>;
  /** Holds the traffic from one workload to another, keyed by link ID. */
  links: Map<string, Link>;
  /** Records when the latest traffic report arrived, in milliseconds since the Unix epoch. */
  updatedAt: number | null;
  missingNodes: string[];
  lostEvents: number;
  omittedEdges: number;
};

export type Cluster = { name: string; status: ClusterStatus | null; unreachable: string | null };

export type MeshWorkload = Workload & {
  id: string;
  /** Lists the services that this workload is a backend of, as NAMESPACE/NAME. */
  services: string[];
};

export type Link = {
  id: string;
  source: string;
  destination: string;
  /** Holds the traffic of the latest interval by service and port. Rates and latencies are 0 on an idle link. */
  calls: Call[];
  /** Holds the connections per second of each interval, from oldest to newest. */
  rates: number[];
  lastActiveAt: number;
};

export type Call = {
  service: string;
  port: number;
  protocol: string;
  /** The rate is measured in new connections per second. */
  rate: number;
  p50: number;
  p99: number;
  /** Drops are measured in packets per second. */
  drops: Drop[];
  /** Request counts are per second. A call that reports L7 requests does not report connections. */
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

/** Returns a copy of the mesh that includes the traffic report of one more interval. */
export function withTraffic(mesh: Mesh, traffic: Traffic, now: number): Mesh {
  const seconds = Math.max(traffic.intervalMillis, 1) / 1000;
  const workloads = new Map(mesh.workloads);
  const activeLinks = new Map<string, { source: string; destination: string; edges: TrafficEdge[] }>();

  for (const edge of traffic.edges) {
    if (!edge.source || !edge.destination) continue;

    const source = registerWorkload(workloads, edge.source, "");
    const destination = registerWorkload(workloads, edge.destination, edge.service);
    const id = linkId(source, destination);
    const activeLink = activeLinks.get(id);
    if (activeLink) activeLink.edges.push(edge);
    else activeLinks.set(id, { source, destination, edges: [edge] });
  }

  const links = new Map<string, Link>();
  for (const [id, link] of mesh.links) {
    if (activeLinks.has(id) || now - link.lastActiveAt < FORGET_AFTER_MILLIS) links.set(id, quietLink(link));
  }

  for (const [id, { source, destination, edges }] of activeLinks) {
    const calls = edges.map((edge) => call(edge, seconds));
    const rate = calls.reduce((sum, call) => sum + call.rate, 0);
    const rates = links.get(id)?.rates.slice(0, -1) ?? [];
    links.set(id, { id, source, destination, calls, rates: [...rates, rate], lastActiveAt: now });
  }

  // A workload without links is not drawn. Remove the workload so that its services count as idle again.
  const linkedIds = new Set([...links.values()].flatMap((link) => [link.source, link.destination]));
  for (const id of workloads.keys()) if (!linkedIds.has(id)) workloads.delete(id);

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

/**
 * Returns the request rates of an edge. If both sides observed the requests, the client's counts and latencies are
 * used, so that no request counts twice. Denials from both sides are added up.
 */
function requests({ sent, received }: TrafficEdge, seconds: number): Pick<Call, "requests"> {
  const observedRequests = sent ?? received;
  if (!observedRequests) return {};

  const deniedRate = ((sent?.denied ?? 0) + (received?.denied ?? 0)) / seconds;
  return {
    requests: {
      ...observedRequests,
      count: observedRequests.count / seconds,
      failed: observedRequests.failed / seconds,
      denied: deniedRate,
    },
  };
}

/** Returns a copy of the link, advanced by one interval without traffic. */
function quietLink(link: Link): Link {
  const connections = link.calls.filter((call) => !call.requests);
  const calls = connections.map((call) => ({ ...call, rate: 0, p50: 0, p99: 0, drops: [] }));
  return { ...link, calls, rates: [...link.rates.slice(1 - HISTORY_LENGTH), 0] };
}

/** Records a workload and, if given, a service that the workload backs. Returns the workload ID. */
function registerWorkload(workloads: Map<string, MeshWorkload>, workload: Workload, service: string): string {
  const id = workloadId(workload);
  const knownWorkload = workloads.get(id);
  if (!knownWorkload) {
    workloads.set(id, { ...workload, id, services: service ? [service] : [] });
  } else if (service && !knownWorkload.services.includes(service)) {
    workloads.set(id, { ...knownWorkload, services: [...knownWorkload.services, service].sort() });
  }

  return id;
}

/** Returns a copy of the mesh with new cluster statuses. An unreachable cluster keeps its last known status. */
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
  const activeNames = new Set<string>();
  for (const { cluster, namespace, name, services } of mesh.workloads.values()) {
    activeNames.add(`${cluster}/${namespace}/${name}`);
    for (const service of services) activeNames.add(`${cluster}/${service}`);
  }

  for (const { source, calls } of mesh.links.values()) {
    const cluster = mesh.workloads.get(source)?.cluster;
    for (const { service } of calls) activeNames.add(`${cluster}/${service}`);
  }

  const idleWorkloads: MeshWorkload[] = [];
  for (const { name: cluster, status } of mesh.clusters.values()) {
    for (const { namespace, name } of status?.services ?? []) {
      if (activeNames.has(`${cluster}/${namespace}/${name}`)) continue;

      const workload = { cluster, namespace, name, kind: Kind.Service };
      idleWorkloads.push({ ...workload, id: workloadId(workload), services: [`${namespace}/${name}`] });
    }
  }

  return idleWorkloads;
}

/** Holds the combined metrics of several calls. */
export type Totals = { rate: number; p50: number; p99: number; drops: Drop[]; dropRate: number; requestRate?: number };

/**
 * Combines the metrics of several calls. Percentiles cannot be added, so p50 comes from the busiest call that reports a
 * latency, and p99 is the maximum over all calls.
 */
export function totals(calls: Call[]): Totals {
  const drops = new Map<string, Drop>();
  let rate = 0;
  let dropRate = 0;
  let highestRate = -1;
  let p50 = 0;
  let p99 = 0;

  for (const call of calls) {
    rate += call.rate;
    if (call.p50 > 0 && call.rate > highestRate) {
      highestRate = call.rate;
      p50 = call.p50;
    }

    p99 = Math.max(p99, call.p99);
    for (const drop of call.drops) {
      dropRate += drop.packets;
      const dropTotal = drops.get(drop.name) ?? { ...drop, packets: 0, policies: [] };
      const policies = [...new Set([...dropTotal.policies, ...drop.policies])].sort();
      drops.set(drop.name, { ...dropTotal, packets: dropTotal.packets + drop.packets, policies });
    }
  }

  const requestRate = calls.reduce((sum, call) => sum + (call.requests?.count ?? 0), 0);
  const sortedDrops = [...drops.values()].sort((a, b) => b.packets - a.packets);
  return { rate, p50, p99, dropRate, drops: sortedDrops, ...(requestRate > 0 && { requestRate }) };
}

/** Classifies the outcome of traffic. The verdict determines the colour, line style and symbol on the map. */
export type Verdict = "allowed" | "partly dropped" | "dropped" | "quiet";

export function verdict({ rate, dropRate, p50, requestRate }: Omit<Totals, "p99" | "drops">): Verdict {
  // Requests can reuse existing connections, so they count as traffic even when the connection rate is 0.
  if (requestRate) return dropRate > 0 ? "partly dropped" : "allowed";

  // A connection is counted when its first packet is sent, even if that packet is dropped. Only a measured latency
  // shows that some connections received a response.
  if (dropRate > 0) return rate > 0 && p50 > 0 ? "partly dropped" : "dropped";
  return rate > 0 ? "allowed" : "quiet";
}
