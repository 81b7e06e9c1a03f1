// The text of flows. Pure.
import type { Flow, FlowEndpoint, FlowPolicy } from "./protocol.ts";

export type FlowText = { source: string; destination: string; isBad: boolean; result: string };

export function flowText(flow: Flow): FlowText {
  const ports = Object.values(flow.l4 ?? {})[0];
  const source = name(flow.source, flow.IP?.source);
  const destination = `${name(flow.destination, flow.IP?.destination)}${port(ports?.destination_port)}`;
  const denied = [...(flow.ingress_denied_by ?? []), ...(flow.egress_denied_by ?? [])];
  const allowed = [...(flow.ingress_allowed_by ?? []), ...(flow.egress_allowed_by ?? [])];
  const isBad = flow.verdict === "DROPPED" || flow.verdict === "ERROR";
  const reason = (flow.drop_reason_desc ?? "").replaceAll("_", " ").toLowerCase();
  const by = (isBad ? denied : allowed).map(policyText).join(", ");
  const result = [isBad ? reason || "dropped" : (flow.verdict ?? "").toLowerCase(), by && `by ${by}`, flow.Summary];
  return { source, destination, isBad, result: result.filter(Boolean).join(" · ") };
}

const port = (number: number | undefined) => (number ? `:${number}` : "");

function name(endpoint: FlowEndpoint | undefined, address = "unknown"): string {
  return endpoint?.pod_name ? `${endpoint.cluster_name}/${endpoint.pod_name}` : address;
}

const policyText = ({ kind, namespace, name }: FlowPolicy): string =>
  [kind, [namespace, name].filter(Boolean).join("/")].filter(Boolean).join(" ");

/** The arguments of `clusterctl why` for the connection of a flow. */
export function whyArguments(flow: Flow | null): { from: string; to: string } | null {
  const { source, destination } = flow ?? {};
  if (!flow || !source?.pod_name) return null;
  const [protocol, ports] = Object.entries(flow.l4 ?? {})[0] ?? [];
  const suffix = protocol?.startsWith("ICMP")
    ? ":icmp"
    : `${port(ports?.destination_port)}${protocol === "UDP" ? "/udp" : ""}`;
  const to = destination?.pod_name ? pod(destination) : flow.IP?.destination;
  return to ? { from: pod(source), to: `${to}${suffix}` } : null;
}

const pod = ({ cluster_name, namespace, pod_name }: FlowEndpoint) => [cluster_name, namespace, pod_name].join("/");
