import { ArcDetails } from "./arc_details.tsx";
import { CardDetails } from "./card_details.tsx";
import { Overview } from "./overview.tsx";
import type { Props } from "./props.ts";

/** The panel beside the map: the selection, or the state of the whole mesh. */
export function Details(props: Props) {
  const { view, state, act } = props;
  const [card, arc] = [view.cards.get(state.selected ?? ""), view.arcs.get(state.selected ?? "")];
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
