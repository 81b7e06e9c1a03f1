import type { Node, NodeProps } from "@xyflow/react";
import { memo } from "react";
import { plural } from "./format.ts";
import { badLinks, encryption, isDrained } from "./health.ts";
import type { Cluster } from "./mesh.ts";

export type LaneNode = Node<{ name: string; cluster: Cluster | null }, "lane">;

/** Describes the state of a cluster, and says whether it is good. */
export function health({ status, unreachable }: Cluster): { text: string; isGood: boolean } {
  if (unreachable) return { text: "does not respond", isGood: false };
  const nodes = status?.nodes ?? [];
  const silent = nodes.filter((node) => !node.reporting).length;
  if (silent > 0) return { text: `${silent} of ${plural(nodes.length, "node")} silent`, isGood: false };
  const [link, ...moreLinks] = status ? badLinks(status) : [];
  if (link) return { text: moreLinks.length > 0 ? `${link}, and ${moreLinks.length} more` : link, isGood: false };
  const problems = status?.problems.length ?? 0;
  if (problems > 0) return { text: plural(problems, "problem"), isGood: false };
  return { text: plural(nodes.length, "node"), isGood: true };
}

export const LaneView = memo(({ data: { name, cluster } }: NodeProps<LaneNode>) => {
  const state = cluster && health(cluster);
  const paths = cluster?.status && encryption(cluster.status);
  return (
    <section className="lane" data-bad={state?.isGood === false || undefined} aria-label={`cluster ${name}`}>
      <header>
        <b>{name || "Outside of the mesh"}</b>
        {cluster?.status && isDrained(cluster.status) && <span className="tag">drained</span>}
        {paths && (
          <span className="muted" title={paths.details}>
            {paths.text}
          </span>
        )}
        {state && (
          <span className={state.isGood ? "muted" : "bad"}>
            {state.isGood ? "● " : "▲ "}
            {state.text}
          </span>
        )}
      </header>
    </section>
  );
});
