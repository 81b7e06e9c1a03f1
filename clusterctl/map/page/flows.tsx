import { useEffect, useState } from "react";
import { Section } from "./section.tsx";
import { flowText } from "./flow_text.ts";
import type { Flow, FlowLine } from "./protocol.ts";
import { getAll } from "./stream.ts";

const INTERVAL_MILLIS = 3000;

/** Selects flows by card ID: either the flows from one card to another, or all flows of a single card. */
type Query = { from: string; to: string } | { with: string };

/** Polls and lists the most recent flows, as reported by `clusterctl observe`. */
export function Flows({ query, onNewest }: { query: Query; onNewest?: (flow: Flow) => void }) {
  const [lines, setLines] = useState<FlowLine[] | null>(null);
  const path = `flows?${new URLSearchParams(query)}`;

  useEffect(() => {
    const abortController = new AbortController();

    const pollFlows = async () => {
      while (!abortController.signal.aborted) {
        if (!document.hidden) {
          const fetchedLines = await getAll<FlowLine>(path, abortController.signal).catch((error: Error) => [
            { error: error.message },
          ]);
          if (abortController.signal.aborted) return;

          fetchedLines.reverse();
          setLines([
            ...fetchedLines.filter((line) => "error" in line),
            ...fetchedLines.filter((line) => "flow" in line),
          ]);
          const newestLine = fetchedLines.find((line) => "flow" in line && !line.flow.is_reply);
          if (newestLine && "flow" in newestLine) onNewest?.(newestLine.flow);
        }
        await new Promise((resolve) => setTimeout(resolve, INTERVAL_MILLIS));
      }
    };

    void pollFlows();
    return () => abortController.abort();
  }, [path, onNewest]);

  return (
    <Section name="Last flows">
      {lines === null && <p className="muted">Loading …</p>}
      {lines?.length === 0 && <p className="muted">No node has a flow of these in memory.</p>}
      <ol className="flows">
        {lines?.map((line, index) =>
          "error" in line ? (
            <li key={line.error} className="bad">
              {line.error}
            </li>
          ) : (
            <FlowRow key={line.flow.uuid ?? index} time={line.time} flow={line.flow} />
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
