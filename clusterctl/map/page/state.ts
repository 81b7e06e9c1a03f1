// This module tracks the user's selection, focus and filters. It has no side effects.
import type { Options, View } from "./view.ts";
import type { MeshWorkload } from "./mesh.ts";

export type State = Options & {
  /** Holds the ID of the selected card or arc. */
  selected: string | null;
  /** This counter is incremented whenever the map must fit all cards into the viewport again. */
  fits: number;
};

export type Action =
  | { do: "select"; id: string | null }
  | { do: "focus"; id: string | null }
  | { do: "filter"; options: Partial<Pick<Options, "namespace" | "onlyDrops" | "idle">> }
  | { do: "find"; workload: MeshWorkload; view: View }
  | { do: "back" }
  | { do: "fit" };

export const START: State = {
  focus: null,
  namespace: "",
  onlyDrops: false,
  idle: true,
  selected: null,
  fits: 0,
};

export function reduce(state: State, action: Action): State {
  const fits = state.fits + 1;
  switch (action.do) {
    case "select":
      return { ...state, selected: action.id };
    case "focus":
      return { ...state, focus: action.id, selected: action.id ?? state.selected, fits };
    case "filter":
      return { ...state, ...action.options, focus: null, selected: null, fits };
    case "find": {
      const { id } = action.workload;

      // If a collapsed namespace or a filter hides the workload, focus on the workload to make it visible.
      if (action.view.cards.has(id)) return { ...state, selected: id };
      return { ...state, namespace: "", onlyDrops: false, focus: id, selected: id, fits };
    }
    case "back":
      if (state.selected && state.selected !== state.focus) return { ...state, selected: state.focus };
      if (state.focus || state.selected)
        return { ...state, focus: null, selected: null, fits: state.focus ? fits : state.fits };
      return { ...state, namespace: "", onlyDrops: false, fits };
    case "fit":
      return { ...state, fits };
  }
}
