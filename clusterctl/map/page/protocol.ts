// These types describe the JSON that `clusterctl ui` sends: the messages of landbridge.traffic.v1, landbridge.admin.v1
// and landbridge.trace.v1.
// Only the fields that the page uses are declared.

/** Represents one line of the /events stream. */
export type Message = { traffic: Traffic } | { status: Status } | { error: string };

export type Traffic = {
  intervalMillis: number;
  edges: TrafficEdge[];
  omittedEdges: number;
  missingNodes: string[];
  lostEvents: number;
};

export type TrafficEdge = {
  source: Workload | null;
  destination: Workload | null;
  /** Names the service as NAMESPACE/NAME. The name is empty if the traffic was not addressed to a service. */
  service: string;
  port: number;
  protocol: string;
  connections: number;
  latencyP50Micros: number;
  latencyP99Micros: number;
  drops: Drop[];
  /**
   * The proxy observes `sent` requests at the source and `received` requests at the destination. Requests and
   * connections are reported on separate edges.
   */
  sent?: Requests | null;
  received?: Requests | null;
};

export type Requests = { count: number; failed: number; denied: number; p50Micros: number; p99Micros: number };

export type Workload = { cluster: string; namespace: string; name: string; kind: Kind };

export const Kind = { Pod: 0, Node: 1, World: 2, Service: 3 } as const;
export type Kind = (typeof Kind)[keyof typeof Kind];

export type Drop = { reason: number; name: string; packets: number; policies: string[] };

export type Status = { clusters: ClusterStatus[]; unreachable: { name: string; reason: string }[] };

export type ClusterStatus = {
  cluster: string;
  nodes: { name: string; reporting: boolean }[];
  services: ServiceStatus[];
  problems: string[];
  drains: { cluster: string; node: string; service: string; share: number; target: number }[];
  failovers: Failover[];
  /** Describes the network paths from this cluster's nodes to the nodes of each cluster. */
  links: ClusterLink[];
  serviceHealth: ServiceHealth[];
};

export type ClusterLink = {
  cluster: string;
  paths: number;
  unreachable: number;
  lossy: number;
  slow: number;
  lossPercent: number;
  /** The encryption state is "off", "on" or "partly". */
  encryption: string;
  /** Lists the WireGuard implementations in use: "kernel", "user space", or both. */
  wireguard: string[];
  /** This is set if the traffic passes through border nodes or a transit cluster. */
  forwarding?: LinkForwarding | null;
};

export type LinkForwarding = {
  ownBorders: string[];
  peerBorders: string[];
  /** Names the transit cluster, or is empty. */
  via: string;
  /** Counts the pairs of nodes whose traffic takes the transit cluster. */
  transitPaths: number;
};

/** Summarizes the TCP connections from a cluster's clients to a service over the last ten seconds. */
export type ServiceHealth = {
  service: string;
  /** Both `accepted` and `open` count connections per backend cluster. */
  accepted: Record<string, number>;
  refused: number;
  unanswered: number;
  stalled: number;
  failed: number;
  open: Record<string, number>;
  ejected: { address: string; cluster: string; cause: string }[];
};

export type ServiceStatus = {
  namespace: string;
  name: string;
  global: boolean;
  /** Counts the healthy backends in each cluster. */
  backends: Record<string, number>;
};

export type Failover = { service: string; shares: Record<string, number>; reason: string };

/** Represents one line of the /flows response, in the format of `clusterctl observe -o json`. */
export type FlowLine = { flow: Flow; node_name: string; time: string } | { error: string };

export type Flow = {
  uuid?: string;
  verdict?: string;
  drop_reason_desc?: string;
  IP?: { source?: string; destination?: string };
  l4?: Record<string, { source_port?: number; destination_port?: number }>;
  source?: FlowEndpoint;
  destination?: FlowEndpoint;
  is_reply?: boolean | null;
  ingress_denied_by?: FlowPolicy[];
  egress_denied_by?: FlowPolicy[];
  ingress_allowed_by?: FlowPolicy[];
  egress_allowed_by?: FlowPolicy[];
  Summary?: string;
};

export type FlowEndpoint = { namespace?: string; pod_name?: string; cluster_name?: string };
export type FlowPolicy = { kind?: string; namespace?: string; name?: string };

/** Represents the output of `clusterctl why -o json`. */
export type Answer = {
  from: string;
  to: string;
  protocol: string;
  /** The verdict is null if part of the path could not be evaluated. */
  allowed: boolean | null;
  steps: Step[];
  ways: { receiver: string; node: string; allowed: boolean | null; steps: Step[] }[];
  unknown: string[];
  notes: string[];
};

export type Step = { node: string; name: string; text: string; obstacle: Obstacle | null };

export type Obstacle = {
  dropReasonName: string;
  policies: string[];
  nearest: { policy: string; allows: string; differences: string[] } | null;
  advice: string;
  policy: string;
};
