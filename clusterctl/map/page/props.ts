import type { Dispatch } from "react";
import type { Action, State } from "./state.ts";
import type { Live } from "./use_mesh.ts";
import type { View } from "./view.ts";

/** The toolbar, the map and the details panel all receive these props. */
export type Props = { live: Live; view: View; state: State; act: Dispatch<Action> };
