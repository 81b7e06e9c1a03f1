import { ArcDetails } from "./arc_details.tsx";
import { CardDetails } from "./card_details.tsx";
import { Overview } from "./overview.tsx";
import type { Props } from "./props.ts";

/** Renders the side panel, which describes the selection, or the whole mesh if nothing is selected. */
export function Details(props: Props) {
  const { view, state, act } = props;
  const card = view.cards.get(state.selected ?? "");
  const arc = view.arcs.get(state.selected ?? "");
  const isOverview = !card && !arc;

  return (
    <aside className="details" aria-label="Details" data-overview={isOverview || undefined}>
      {state.focus && (
        <button type="button" className="back" onClick={() => act({ do: "focus", id: null })}>
          ← Whole mesh
        </button>
      )}
      {card && <CardDetails key={card.id} {...props} card={card} />}
      {arc && <ArcDetails key={arc.id} {...props} arc={arc} />}
      {isOverview && <Overview {...props} />}
    </aside>
  );
}
