import { useEffect, useState } from "react";
import { Section } from "./section.tsx";
import { flowText } from "./flow_text.ts";
import type { Flow, FlowLine } from "./protocol.ts";
import { getAll } from "./stream.ts";

const INTERVAL_MILLIS = 3000;

/** IDs of cards: the flows between two of them, or from and to one. */
type Query = { from: string; to: string } | { with: string };

/** The last flows, as in `clusterctl observe`. */
export function Flows({ query, onNewest }: { query: Query; onNewest?: (flow: Flow) => void }) {
  const [lines, setLines] = useState<FlowLine[] | null>(null);
  const path = `flows?${new URLSearchParams(query)}`;
  useEffect(() => {
    const stop = new AbortController();
    const load = async () => {
      while (!stop.signal.aborted) {
        if (!document.hidden) {
          const found = await getAll<FlowLine>(path, stop.signal).catch((error: Error) => [{ error: error.message }]);
          if (stop.signal.aborted) return;
          found.reverse();
          setLines([...found.filter((line) => "error" in line), ...found.filter((line) => "flow" in line)]);
          const newest = found.find((line) => "flow" in line && !line.flow.is_reply);
          if (newest && "flow" in newest) onNewest?.(newest.flow);
        }
        await new Promise((resolve) => setTimeout(resolve, INTERVAL_MILLIS));
      }
    };
    void load();
    return () => stop.abort();
  }, [path, onNewest]);
  return (
    <Section name="Last flows">
      {lines === null && <p className="muted">Loading …</p>}
      {lines?.length === 0 && <p className="muted">No node has a flow of these in memory.</p>}
      <ol className="flows">
        {lines?.map((line, number) =>
          "error" in line ? (
            <li key={line.error} className="bad">
              {line.error}
            </li>
          ) : (
            <FlowRow key={line.flow.uuid ?? number} time={line.time} flow={line.flow} />
          ),
        )}
      </ol>
    </Section>
  );
}

function FlowRow({ time, flow }: { time: string; flow: Flow }) {
  const { source, destination, isBad, result } = flowText(flow);
  return (
    <li>
      <time className="muted" dateTime={time}>
        {new Date(time).toLocaleTimeString("en-GB")}
      </time>{" "}
      {source} {flow.is_reply ? "←" : "→"} {destination}
      <div className={isBad ? "bad" : "muted"}>
        {isBad ? "✕ " : "✓ "}
        {result}
      </div>
    </li>
  );
}
