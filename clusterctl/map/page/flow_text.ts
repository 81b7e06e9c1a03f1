// This module formats flows as text. It has no side effects.
import type { Flow, FlowEndpoint, FlowPolicy } from "./protocol.ts";

export type FlowText = { source: string; destination: string; isBad: boolean; result: string };

export function flowText(flow: Flow): FlowText {
  const ports = Object.values(flow.l4 ?? {})[0];
  const source = name(flow.source, flow.IP?.source);
  const destination = `${name(flow.destination, flow.IP?.destination)}${portSuffix(ports?.destination_port)}`;

  const denyingPolicies = [...(flow.ingress_denied_by ?? []), ...(flow.egress_denied_by ?? [])];
  const allowingPolicies = [...(flow.ingress_allowed_by ?? []), ...(flow.egress_allowed_by ?? [])];

  const isBad = flow.verdict === "DROPPED" || flow.verdict === "ERROR";
  const reason = (flow.drop_reason_desc ?? "").replaceAll("_", " ").toLowerCase();
  const policyNames = (isBad ? denyingPolicies : allowingPolicies).map(policyText).join(", ");
  const result = [
    isBad ? reason || "dropped" : (flow.verdict ?? "").toLowerCase(),
    policyNames && `by ${policyNames}`,
    flow.Summary,
  ];

  return { source, destination, isBad, result: result.filter(Boolean).join(" · ") };
}

const portSuffix = (number: number | undefined) => (number ? `:${number}` : "");

function name(endpoint: FlowEndpoint | undefined, address = "unknown"): string {
  return endpoint?.pod_name ? `${endpoint.cluster_name}/${endpoint.pod_name}` : address;
}

const policyText = ({ kind, namespace, name }: FlowPolicy): string =>
  [kind, [namespace, name].filter(Boolean).join("/")].filter(Boolean).join(" ");

/** Returns the `clusterctl why` arguments for a flow, or null if the source pod or the destination is unknown. */
export function whyArguments(flow: Flow | null): { from: string; to: string } | null {
  const { source, destination } = flow ?? {};
  if (!flow || !source?.pod_name) return null;

  const [protocol, ports] = Object.entries(flow.l4 ?? {})[0] ?? [];
  const suffix = protocol?.startsWith("ICMP")
    ? ":icmp"
    : `${portSuffix(ports?.destination_port)}${protocol === "UDP" ? "/udp" : ""}`;
  const target = destination?.pod_name ? podPath(destination) : flow.IP?.destination;
  return target ? { from: podPath(source), to: `${target}${suffix}` } : null;
}

const podPath = ({ cluster_name, namespace, pod_name }: FlowEndpoint) => [cluster_name, namespace, pod_name].join("/");
