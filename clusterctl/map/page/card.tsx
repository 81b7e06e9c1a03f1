import type { Node, NodeProps } from "@xyflow/react";
import { memo } from "react";
import { compact, duration, plural, rate } from "./format.ts";
import { Icon } from "./icons.tsx";
import { verdict } from "./mesh.ts";
import { title } from "./view.ts";
import type { Card } from "./view.ts";

export type CardNode = Node<{ card: Card; isSelected: boolean; isDimmed: boolean; isTabStop: boolean }, "card">;

/** Returns the description of a card for screen readers. */
function label(card: Card): string {
  const { incoming, outgoing } = card;
  const parts = [
    `${card.kind} ${title(card)}`,
    card.kind === "namespace" ? plural(card.members.length, "workload") : "",
    incoming.rate > 0 ? `receives ${rate(incoming.rate)}` : "",
    outgoing.rate > 0 ? `sends ${rate(outgoing.rate)}` : "",
    incoming.dropRate > 0 ? `${compact(incoming.dropRate)} packets per second to it are dropped` : "",
    verdict(incoming) === "quiet" && verdict(outgoing) === "quiet" ? "no traffic" : "",
  ];

  return parts.filter(Boolean).join(", ");
}

export const CardView = memo(({ data }: NodeProps<CardNode>) => {
  const { card, isSelected, isDimmed, isTabStop } = data;
  const { incoming, outgoing } = card;
  const detail = card.kind === "namespace" ? plural(card.members.length, "workload") : card.namespace || card.kind;
  const primaryTotals = verdict(incoming) === "quiet" ? outgoing : incoming;

  return (
    <button
      type="button"
      className={`card ${card.kind}`}
      data-card={card.id}
      data-verdict={verdict(primaryTotals)}
      data-dimmed={isDimmed || undefined}
      aria-pressed={isSelected}
      aria-label={label(card)}
      tabIndex={isTabStop ? 0 : -1}
    >
      <span className="name">
        <Icon kind={card.kind} />
        <b>{card.name}</b>
      </span>
      <span className="numbers">
        <span className="muted">{detail}</span>
        <span>
          {primaryTotals.rate > 0 && rate(primaryTotals.rate)}
          {primaryTotals.dropRate > 0 && <span className="bad"> ✕ {rate(primaryTotals.dropRate)}</span>}
          {primaryTotals.dropRate === 0 && primaryTotals.p50 > 0 && (
            <span className="muted"> · {duration(primaryTotals.p50)}</span>
          )}
          {verdict(primaryTotals) === "quiet" && <span className="muted">idle</span>}
        </span>
      </span>
    </button>
  );
});
