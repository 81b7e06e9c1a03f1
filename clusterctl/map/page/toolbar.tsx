import { useEffect, useState } from "react";
import type { KeyboardEvent, RefObject } from "react";
import { plural, rate } from "./format.ts";
import { totals } from "./mesh.ts";
import type { Props } from "./props.ts";
import { search as find } from "./search.ts";
import type { Result } from "./search.ts";

export function Toolbar({ search, ...props }: Props & { search: RefObject<HTMLInputElement | null> }) {
  const { live, state, act } = props;
  const { workloads, clusters } = live.mesh;
  const services = [...clusters.values()].flatMap((cluster) => cluster.status?.services ?? []);
  const namespaces = [...new Set([...workloads.values(), ...services].map((resource) => resource.namespace))].filter(
    Boolean,
  );

  return (
    <header className="toolbar">
      <h1>
        <img src="icon.svg" alt="" width="20" height="20" /> Landbridge
      </h1>
      <Search {...props} search={search} />
      <select
        aria-label="Namespace"
        value={state.namespace}
        onChange={(event) => act({ do: "filter", options: { namespace: event.target.value } })}
      >
        <option value="">All namespaces</option>
        {namespaces.sort().map((name) => (
          <option key={name}>{name}</option>
        ))}
      </select>
      <Toggle
        name="Only drops"
        isOn={state.onlyDrops}
        set={(onlyDrops) => act({ do: "filter", options: { onlyDrops } })}
      />
      <Toggle name="Idle services" isOn={state.idle} set={(idle) => act({ do: "filter", options: { idle } })} />
      <Summary {...props} />
      <Theme />
    </header>
  );
}

function Toggle({ name, isOn, set }: { name: string; isOn: boolean; set: (isOn: boolean) => void }) {
  return (
    <label className="toggle">
      <input type="checkbox" checked={isOn} onChange={(event) => set(event.target.checked)} /> {name}
    </label>
  );
}

function Search({ live, view, act, search }: Props & { search: RefObject<HTMLInputElement | null> }) {
  const [query, setQuery] = useState("");
  const [activeIndex, setActiveIndex] = useState(0);
  const results = find(live.mesh, query);

  const chooseResult = ({ workload }: Result) => {
    act({ do: "find", workload, view });
    setQuery("");
    search.current?.blur();
  };

  const handleKeyDown = (event: KeyboardEvent) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) setActiveIndex((activeIndex + step + results.length) % Math.max(results.length, 1));
    else if (event.key === "Enter" && results[activeIndex]) chooseResult(results[activeIndex]);
    else if (event.key === "Escape" && query) setQuery("");
    else if (event.key === "Escape") search.current?.blur();
    else return;

    event.preventDefault();
    event.stopPropagation();
  };

  return (
    <div className="search">
      <input
        ref={search}
        type="search"
        role="combobox"
        aria-label="Find a service or workload"
        aria-expanded={results.length > 0}
        aria-controls="results"
        aria-activedescendant={results[activeIndex] && `result-${activeIndex}`}
        placeholder="Find a service  ( / )"
        autoComplete="off"
        spellCheck={false}
        value={query}
        onChange={(event) => {
          setQuery(event.target.value);
          setActiveIndex(0);
        }}
        onKeyDown={handleKeyDown}
        onBlur={() => setQuery("")}
      />
      {query && (
        <ul id="results" role="listbox" aria-label="Results">
          {results.map((result, index) => (
            <li
              key={result.workload.id}
              id={`result-${index}`}
              role="option"
              aria-selected={index === activeIndex}
              // A click event would arrive too late, because the list closes when the input loses focus.
              onMouseDown={() => chooseResult(result)}
            >
              <b>{result.text}</b> <span className="muted">{result.detail}</span>
            </li>
          ))}
          {results.length === 0 && <li className="muted">Nothing has this name</li>}
        </ul>
      )}
    </div>
  );
}

function Summary({ live: { mesh, connection } }: Props) {
  const meshTotals = totals([...mesh.links.values()].flatMap((link) => link.calls));
  const connectionLabels = {
    connecting: "Connecting …",
    lost: "Connection lost, trying again …",
    refused: "Not signed in",
    live: "Live",
  };

  return (
    <p className="summary" role="status">
      {connection === "live" && (
        <>
          <span>{plural(mesh.clusters.size, "cluster")}</span>
          <span>{rate(meshTotals.rate)}</span>
          {meshTotals.dropRate > 0 && <span className="bad">✕ {rate(meshTotals.dropRate)}</span>}
        </>
      )}
      <span className="connection" data-state={connection}>
        {connectionLabels[connection]}
      </span>
    </p>
  );
}

const THEME_STORAGE_KEY = "landbridge-theme";

function Theme() {
  const root = document.documentElement;

  useEffect(() => {
    root.style.colorScheme = localStorage.getItem(THEME_STORAGE_KEY) ?? "";
  }, [root]);

  const toggleTheme = () => {
    const chosenScheme = root.style.colorScheme;
    const isDark = chosenScheme ? chosenScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
    root.style.colorScheme = isDark ? "light" : "dark";
    localStorage.setItem(THEME_STORAGE_KEY, root.style.colorScheme);
  };

  return (
    <button
      type="button"
      className="quiet"
      onClick={toggleTheme}
      aria-label="Switch between light and dark"
      title="Light or dark"
    >
      ◐
    </button>
  );
}
