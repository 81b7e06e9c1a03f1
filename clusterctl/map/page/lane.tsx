import type { Node, NodeProps } from "@xyflow/react";
import { memo } from "react";
import { plural } from "./format.ts";
import { badLinks, encryption, isDrained, routes } from "./health.ts";
import type { Cluster } from "./mesh.ts";

export type LaneNode = Node<{ name: string; cluster: Cluster | null }, "lane">;

/** Returns a short status text for a cluster, and whether the cluster is healthy. */
export function health({ status, unreachable }: Cluster): { text: string; isGood: boolean } {
  if (unreachable) return { text: "does not respond", isGood: false };

  const nodes = status?.nodes ?? [];
  const silentNodeCount = nodes.filter((node) => !node.reporting).length;
  if (silentNodeCount > 0)
    return { text: `${silentNodeCount} of ${plural(nodes.length, "node")} silent`, isGood: false };

  const [link, ...moreLinks] = status ? badLinks(status) : [];
  if (link) return { text: moreLinks.length > 0 ? `${link}, and ${moreLinks.length} more` : link, isGood: false };

  const problemCount = status?.problems.length ?? 0;
  if (problemCount > 0) return { text: plural(problemCount, "problem"), isGood: false };
  return { text: plural(nodes.length, "node"), isGood: true };
}

export const LaneView = memo(({ data: { name, cluster } }: NodeProps<LaneNode>) => {
  const clusterHealth = cluster && health(cluster);
  const encryptionSummary = cluster?.status && encryption(cluster.status);
  const routeSummary = cluster?.status && routes(cluster.status);

  return (
    <section className="lane" data-bad={clusterHealth?.isGood === false || undefined} aria-label={`cluster ${name}`}>
      <header>
        <b>{name || "Outside of the mesh"}</b>
        {cluster?.status && isDrained(cluster.status) && <span className="tag">drained</span>}
        {encryptionSummary && (
          <span className="muted" title={encryptionSummary.details}>
            {encryptionSummary.text}
          </span>
        )}
        {routeSummary && (
          <span className="muted" title={routeSummary.details}>
            {routeSummary.text}
          </span>
        )}
        {clusterHealth && (
          <span className={clusterHealth.isGood ? "muted" : "bad"}>
            {clusterHealth.isGood ? "● " : "▲ "}
            {clusterHealth.text}
          </span>
        )}
      </header>
    </section>
  );
});
