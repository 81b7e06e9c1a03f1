// This module describes the health of clusters, paths and services. It has no side effects.
import { plural } from "./format.ts";
import type { ClusterStatus, ServiceHealth } from "./protocol.ts";

const sum = (counts: Record<string, number>) => Object.values(counts).reduce((total, count) => total + count, 0);

/** Describes the degraded paths to other clusters that new connections avoid, such as "30 % loss to b". */
export function badLinks({ cluster, links }: ClusterStatus): string[] {
  return links
    .filter((link) => link.cluster !== cluster)
    .flatMap(({ cluster: peerCluster, paths, unreachable, lossy, slow, lossPercent }) => {
      if (unreachable > 0)
        return unreachable === paths ? `no path to ${peerCluster}` : `some paths to ${peerCluster} are down`;
      if (lossy > 0) return `${lossPercent} % loss to ${peerCluster}`;
      return slow > 0 ? `slow path to ${peerCluster}` : [];
    });
}

/**
 * Describes the encryption of a cluster's links as a summary and one line of details per link. Returns null if the
 * cluster has neither links to other clusters nor encryption between its own nodes.
 */
export function encryption({ cluster, links }: ClusterStatus): { text: string; details: string } | null {
  const remoteLinks = links.filter((link) => link.cluster !== cluster);
  const summarizedLinks = remoteLinks.length > 0 ? remoteLinks : links.filter((link) => link.encryption === "on");
  if (summarizedLinks.length === 0) return null;

  const encryptedCount = summarizedLinks.filter((link) => link.encryption === "on").length;

  const details = links.map(({ cluster: peerCluster, encryption: state, wireguard }) => {
    const description = state === "on" ? `WireGuard (${wireguard.join(", ") || "no device"})` : "not encrypted";
    return `${peerCluster === cluster ? "within" : "to"} ${peerCluster}: ${description}`;
  });

  const deviceKinds = [...new Set(summarizedLinks.flatMap((link) => link.wireguard))].join(", ") || "no device";
  const text =
    encryptedCount === 0
      ? "not encrypted"
      : `${encryptedCount < summarizedLinks.length ? "partly " : ""}encrypted (${deviceKinds})`;
  return { text, details: details.join("\n") };
}

/**
 * Describes the border nodes and transit clusters on a cluster's links, as a summary and one line of details per link.
 * Returns null if all nodes send to each other directly.
 */
export function routes({ cluster, links }: ClusterStatus): { text: string; details: string } | null {
  const detours: string[] = [];
  const details: string[] = [];

  for (const { cluster: peerCluster, forwarding } of links) {
    if (!forwarding) continue;

    const { ownBorders, peerBorders, via, transitPaths } = forwarding;
    const stages = [
      ownBorders.length > 0 && `${cluster}/${ownBorders.join(" or ")}`,
      transitPaths > 0 && `cluster ${via}`,
      peerBorders.length > 0 && `${peerCluster}/${peerBorders.join(" or ")}`,
    ].filter(Boolean);
    const path = stages.length > 0 ? `through ${stages.join(", then ")}` : "node to node";
    const standby = via && transitPaths === 0 ? `, and via ${via} if that fails` : "";

    details.push(`to ${peerCluster}: ${path}${standby}`);
    if (transitPaths > 0) detours.push(`to ${peerCluster} via ${via}`);
  }
  if (details.length === 0) return null;

  const [detour = "through border nodes", ...moreDetours] = detours;
  const text = moreDetours.length > 0 ? `${detour}, and ${moreDetours.length} more` : detour;
  return { text, details: details.join("\n") };
}

/** Returns whether the whole cluster is drained, rather than a single node or service. */
export function isDrained({ cluster, drains }: ClusterStatus): boolean {
  return drains.some((drain) => drain.cluster === cluster && !drain.node && !drain.service && drain.target === 0);
}

/** Describes the connection errors of a service. Returns an empty string if there are no errors. */
export function errorText({ accepted, refused, unanswered, stalled, failed, ejected }: ServiceHealth): string {
  const failurePercent = Math.ceil(((failed + stalled) * 100) / (failed + Math.max(sum(accepted), stalled)));
  const parts = [
    failurePercent > 0 && `${failurePercent} % of connections fail`,
    refused > 0 && `${refused} refused`,
    unanswered > 0 && `${unanswered} unanswered`,
    ejected.length > 0 && `${plural(ejected.length, "backend")} ejected`,
  ];

  return parts.filter(Boolean).join(", ");
}

/** Counts the open connections to a service's backends in one cluster. */
export function openConnections(clients: ServiceHealth[], cluster: string): number {
  return clients.reduce((total, { open }) => total + (open[cluster] ?? 0), 0);
}
