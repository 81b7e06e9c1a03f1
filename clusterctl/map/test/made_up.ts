// Made-up meshes for tests, always the same for the same arguments.
import type { ClusterStatus, Status, Traffic, TrafficEdge, Workload } from "../page/protocol.ts";

const NAMES = [
  "gateway",
  "web",
  "cart",
  "orders",
  "payment",
  "stock",
  "search",
  "mail",
  "users",
  "reports",
  "db",
  "cache",
];

/** A small generator of random numbers, from 0 to 1. */
function random(seed: number): () => number {
  let state = seed;
  return () => {
    state = (state * 1_103_515_245 + 12_345) % 2_147_483_648;
    return state / 2_147_483_648;
  };
}

export const pod = (cluster: string, namespace: string, name: string): Workload => ({
  cluster,
  namespace,
  name,
  kind: 0,
});

export function edge(source: Workload, destination: Workload, more: Partial<TrafficEdge> = {}): TrafficEdge {
  const service = destination.namespace && `${destination.namespace}/${destination.name}`;
  const numbers = { connections: 20, latencyP50Micros: 800, latencyP99Micros: 4200, drops: [] };
  return { source, destination, service, port: 80, protocol: "TCP", ...numbers, ...more };
}

export function traffic(edges: TrafficEdge[], more: Partial<Traffic> = {}): Traffic {
  return { intervalMillis: 2000, edges, omittedEdges: 0, missingNodes: [], lostEvents: 0, ...more };
}

export function cluster(name: string, services: [string, string][], more: Partial<ClusterStatus> = {}): ClusterStatus {
  return {
    cluster: name,
    nodes: [1, 2].map((number) => ({ name: `${name}${number}`, reporting: true })),
    services: services.map(([namespace, service]) => ({
      namespace,
      name: service,
      global: true,
      backends: { [name]: 2 },
    })),
    problems: [],
    drains: [],
    failovers: [],
    links: [],
    serviceHealth: [],
    ...more,
  };
}

/** `services` in three clusters. Each calls some of the next ones of its namespace, and sometimes another namespace. */
export function largeMesh(services: number, seed = 1): { status: Status; traffic: Traffic } {
  const next = random(seed);
  const clusters = ["paris", "rome", "tokyo"];
  const all: Workload[] = [];
  for (let number = 0; number < services; number += 1) {
    const team = Math.floor(number / (NAMES.length * clusters.length));
    const name = NAMES[Math.floor(number / clusters.length) % NAMES.length] ?? "";
    all.push(pod(clusters[number % clusters.length] ?? "", `team-${team + 1}`, name));
  }
  const edges = all.flatMap((source, number) => {
    const calls = Math.floor(next() * 3) + 1;
    return Array.from({ length: calls }, () => {
      const isFar = next() < 0.04;
      const distance = isFar ? Math.floor(next() * services) : Math.floor(next() * 9) + 1;
      const destination = all[number + distance];
      if (!destination || (!isFar && destination.namespace !== source.namespace)) return [];
      const drops =
        next() < 0.01 ? [{ reason: 133, name: "Policy denied", packets: 14, policies: ["NetworkPolicy a/db"] }] : [];
      const latencyP50Micros = Math.round(300 + next() * 5000);
      const connections = Math.round(next() ** 4 * 3000) + 1;
      return [
        edge(source, destination, { connections, latencyP50Micros, latencyP99Micros: latencyP50Micros * 6, drops }),
      ];
    }).flat();
  });
  const status = clusters.map((name) => {
    const own = all.filter((workload) => workload.cluster === name);
    return cluster(
      name,
      own.map(({ namespace, name }) => [namespace, name]),
    );
  });
  return { status: { clusters: status, unreachable: [] }, traffic: traffic(edges) };
}

/** Two clusters with a shop, as in the demo. In `b`, a policy denies what the shop of `a` tries. */
export function shop(more: { isFailing?: boolean } = {}): { status: Status; traffic: Traffic } {
  const services: [string, string][] = [
    ["shop", "web"],
    ["shop", "cart"],
    ["shop", "db"],
    ["shop", "mail"],
  ];
  const of = (cluster: string) => (name: string) => pod(cluster, "shop", name);
  const [a, b] = [of("a"), of("b")];
  const world: Workload = { cluster: "", namespace: "", name: "world", kind: 2 };
  const denied = { reason: 133, name: "Policy denied", packets: 6, policies: ["CiliumNetworkPolicy shop/db, rule 1"] };
  const { isFailing = false } = more;
  const edges = [
    edge(world, a("web"), { connections: 84 }),
    edge(a("web"), a("cart"), { connections: isFailing ? 62 : 31 }),
    edge(a("cart"), a("db"), { connections: isFailing ? 44 : 22, port: 5432, latencyP50Micros: 420 }),
    edge(a("reports"), a("db"), {
      connections: 0,
      port: 5432,
      latencyP50Micros: 0,
      latencyP99Micros: 0,
      drops: [denied],
    }),
  ];
  const far = [
    edge(a("web"), b("cart"), { connections: 30, latencyP50Micros: 11_400, latencyP99Micros: 19_000 }),
    edge(a("cart"), b("db"), { connections: 19, port: 5432, latencyP50Micros: 10_900 }),
    edge(b("web"), b("cart"), { connections: 12 }),
    edge(b("web"), a("cart"), { connections: 9, latencyP50Micros: 11_200, drops: [{ ...denied, packets: 2 }] }),
    edge(b("cart"), b("db"), { connections: 17, port: 5432 }),
  ];
  const failover = { service: "shop/cart", shares: { a: 1000, b: 0 }, reason: "cluster b is unreachable" };
  const status = isFailing
    ? {
        clusters: [cluster("a", services, { failovers: [failover] })],
        unreachable: [{ name: "b", reason: "cluster b did not respond within 3s; check its apiserver" }],
      }
    : { clusters: [cluster("a", services), cluster("b", services)], unreachable: [] };
  return { status, traffic: traffic(isFailing ? edges : [...edges, ...far]) };
}
