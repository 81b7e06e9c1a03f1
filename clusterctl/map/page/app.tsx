import { ReactFlowProvider } from "@xyflow/react";
import { useEffect, useMemo, useReducer, useRef } from "react";
import { Details } from "./details.tsx";
import { MeshMap } from "./map.tsx";
import { START, reduce } from "./state.ts";
import { Toolbar } from "./toolbar.tsx";
import { useMesh } from "./use_mesh.ts";
import { view as viewOf } from "./view.ts";

export function App() {
  const live = useMesh();
  const [state, act] = useReducer(reduce, START);
  const searchInput = useRef<HTMLInputElement>(null);
  const { focus, namespace, onlyDrops, idle } = state;
  const view = useMemo(
    () => viewOf(live.mesh, { focus, namespace, onlyDrops, idle }),
    [live.mesh, focus, namespace, onlyDrops, idle],
  );

  useEffect(() => {
    const handleKeyDown = (event: KeyboardEvent) => {
      const isTyping = event.target instanceof HTMLInputElement || event.target instanceof HTMLSelectElement;
      if (event.ctrlKey || event.metaKey || event.altKey) return;
      if (event.key === "Escape") act({ do: "back" });
      else if (isTyping) return;
      else if (event.key === "/") searchInput.current?.focus();
      else if (event.key === "f") act({ do: "fit" });
      else return;

      event.preventDefault();
    };

    addEventListener("keydown", handleKeyDown);
    return () => removeEventListener("keydown", handleKeyDown);
  }, []);

  return (
    <ReactFlowProvider>
      <Toolbar live={live} view={view} state={state} act={act} search={searchInput} />
      <main>
        <MeshMap live={live} view={view} state={state} act={act} />
        <Details live={live} view={view} state={state} act={act} />
      </main>
    </ReactFlowProvider>
  );
}
