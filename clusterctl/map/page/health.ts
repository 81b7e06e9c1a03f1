// Describes the health of clusters, paths and services. Pure.
import { plural } from "./format.ts";
import type { ClusterStatus, ServiceHealth } from "./protocol.ts";

const sum = (counts: Record<string, number>) => Object.values(counts).reduce((all, count) => all + count, 0);

/** The paths to other clusters that new connections avoid, such as "30 % loss to b". */
export function badLinks({ cluster, links }: ClusterStatus): string[] {
  return links
    .filter((link) => link.cluster !== cluster)
    .flatMap(({ cluster: to, paths, unreachable, lossy, slow, lossPercent }) => {
      if (unreachable > 0) return unreachable === paths ? `no path to ${to}` : `some paths to ${to} are down`;
      if (lossy > 0) return `${lossPercent} % loss to ${to}`;
      return slow > 0 ? `slow path to ${to}` : [];
    });
}

/** Which paths to other clusters are encrypted, in a word and for each of them. Null without any. */
export function encryption({ cluster, links }: ClusterStatus): { text: string; details: string } | null {
  const toOthers = links.filter((link) => link.cluster !== cluster);
  const shown = toOthers.length > 0 ? toOthers : links.filter((link) => link.encryption === "on");
  if (shown.length === 0) return null;
  const encrypted = shown.filter((link) => link.encryption === "on").length;
  const details = links.map(({ cluster: to, encryption: state, wireguard }) => {
    const how = state === "on" ? `WireGuard (${wireguard.join(", ") || "no device"})` : "not encrypted";
    return `${to === cluster ? "within" : "to"} ${to}: ${how}`;
  });
  const kinds = [...new Set(shown.flatMap((link) => link.wireguard))].join(", ") || "no device";
  const text = encrypted === 0 ? "not encrypted" : `${encrypted < shown.length ? "partly " : ""}encrypted (${kinds})`;
  return { text, details: details.join("\n") };
}

/** Whether the whole cluster is drained. */
export function isDrained({ cluster, drains }: ClusterStatus): boolean {
  return drains.some((drain) => drain.cluster === cluster && !drain.node && !drain.service && drain.target === 0);
}

/** What goes wrong with the connections to a service; empty if nothing does. */
export function errorText({ accepted, refused, unanswered, stalled, failed, ejected }: ServiceHealth): string {
  const share = Math.ceil(((failed + stalled) * 100) / (failed + Math.max(sum(accepted), stalled)));
  const parts = [
    share > 0 && `${share} % of connections fail`,
    refused > 0 && `${refused} refused`,
    unanswered > 0 && `${unanswered} unanswered`,
    ejected.length > 0 && `${plural(ejected.length, "backend")} ejected`,
  ];
  return parts.filter(Boolean).join(", ");
}

/** The open connections to a service's backends in one cluster. */
export function openConnections(clients: ServiceHealth[], cluster: string): number {
  return clients.reduce((all, { open }) => all + (open[cluster] ?? 0), 0);
}
