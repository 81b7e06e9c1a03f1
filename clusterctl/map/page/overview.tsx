import { ArcNumbers } from "./card_details.tsx";
import { Section } from "./section.tsx";
import { plural } from "./format.ts";
import { badLinks, errorText } from "./health.ts";
import { health } from "./lane.tsx";
import type { Cluster } from "./mesh.ts";
import type { Props } from "./props.ts";
import { title } from "./view.ts";

const MAX_DROPS = 10;

/** Summarizes the problems of the whole mesh, such as unhealthy clusters and dropped packets. */
export function Overview(props: Props) {
  const { live, view, act } = props;
  const { clusters, missingNodes, lostEvents, omittedEdges } = live.mesh;
  const arcsWithDrops = [...view.arcs.values()].filter((arc) => arc.totals.dropRate > 0);
  arcsWithDrops.sort((a, b) => b.totals.dropRate - a.totals.dropRate);

  return (
    <>
      <h2>Mesh</h2>
      {live.connection === "refused" && (
        <p className="bad">
          This page needs the link that <code>clusterctl ui</code> has printed. Open that link.
        </p>
      )}
      {live.error && <p className="bad">{live.error}</p>}
      {missingNodes.length > 0 && (
        <p className="bad">
          The traffic of {missingNodes.slice(0, 10).join(", ")} is missing on this map. <code>clusterctl observe</code>{" "}
          shows the reason.
        </p>
      )}
      <Section name={plural(clusters.size, "cluster")}>
        <ul className="list">
          {[...clusters.values()].map((cluster) => (
            <ClusterState key={cluster.name} cluster={cluster} />
          ))}
        </ul>
      </Section>
      <Section name="Dropped packets">
        {arcsWithDrops.length === 0 && <p className="muted">None between the cards of this map.</p>}
        <ul className="list">
          {arcsWithDrops.slice(0, MAX_DROPS).map((arc) => {
            const source = view.cards.get(arc.source);
            const destination = view.cards.get(arc.destination);

            return (
              <li key={arc.id}>
                <button type="button" onClick={() => act({ do: "select", id: arc.id })}>
                  <span>
                    {source && title(source)} → {destination && title(destination)}
                  </span>
                  <ArcNumbers arc={arc} />
                </button>
              </li>
            );
          })}
        </ul>
      </Section>
      {lostEvents > 0 && <p className="muted">{plural(lostEvents, "event")} lost: the numbers are too low</p>}
      {omittedEdges > 0 && <p className="muted">{plural(omittedEdges, "connection")} with little traffic left out</p>}
      <Keys />
    </>
  );
}

function ClusterState({ cluster }: { cluster: Cluster }) {
  const { text, isGood } = health(cluster);
  const { problems = [], failovers = [], drains = [], serviceHealth = [] } = cluster.status ?? {};
  const drainNotes = drains.map((drain) => {
    const name = [drain.cluster, drain.node, drain.service].filter(Boolean).join("/");
    return `${name} is drained: ${drain.share / 10} % of its usual new connections`;
  });

  const failoverNotes = failovers.map(({ service, shares, reason }) => {
    const activeShares = Object.entries(shares).filter(([, share]) => share > 0);
    return `${service}: new connections go to ${activeShares.map(([name, share]) => `${name} (${share / 10} %)`).join(", ")}: ${reason}`;
  });

  const linkNotes = cluster.status ? badLinks(cluster.status) : [];
  const errorNotes = serviceHealth.filter(errorText).map((health) => `${health.service}: ${errorText(health)}`);

  // Only the first few notes are shown, so effects on traffic come before the possibly long list of causes.
  const notes = cluster.unreachable
    ? [cluster.unreachable, ...failoverNotes, ...drainNotes]
    : [...linkNotes, ...errorNotes, ...failoverNotes, ...drainNotes, ...problems];

  return (
    <li className="cluster">
      <span>
        <b>{cluster.name}</b>{" "}
        <span className={isGood ? "muted" : "bad"}>
          {isGood ? "●" : "▲"} {text}
        </span>
      </span>
      {notes.slice(0, 6).map((note) => (
        <p key={note}>{note}</p>
      ))}
      {notes.length > 6 && <p className="muted">and {notes.length - 6} more: clusterctl status</p>}
    </li>
  );
}

function Keys() {
  const keys = [
    ["/", "find a service"],
    ["← ↑ ↓ →", "go to the next card"],
    ["Enter", "show its details"],
    ["Esc", "go back"],
    ["f", "show everything"],
  ];
  return (
    <Section name="Keys">
      <dl className="keys">
        {keys.map(([key, text]) => (
          <div key={key}>
            <dt>
              <kbd>{key}</kbd>
            </dt>
            <dd>{text}</dd>
          </div>
        ))}
      </dl>
    </Section>
  );
}
