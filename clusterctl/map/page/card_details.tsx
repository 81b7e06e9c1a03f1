import { Section } from "./section.tsx";
import { Flows } from "./flows.tsx";
import { duration, plural, rate } from "./format.ts";
import { errorText, openConnections } from "./health.ts";
import { Icon } from "./icons.tsx";
import { Chart, Numbers } from "./numbers.tsx";
import type { Mesh } from "./mesh.ts";
import type { Props } from "./props.ts";
import { title } from "./view.ts";
import type { Arc, Card } from "./view.ts";

export function CardDetails({ card, ...props }: Props & { card: Card }) {
  const { live, view, state, act } = props;
  const { namespace } = card;

  const arcs = [...view.arcs.values()];
  const incomingArcs = arcs.filter((arc) => arc.destination === card.id);
  const outgoingArcs = arcs.filter((arc) => arc.source === card.id);

  const memberIds = new Set(card.members.map((member) => member.id));
  const links = [...live.mesh.links.values()];
  const incomingLinks = links.filter((link) => memberIds.has(link.destination));
  const isBackend = incomingLinks.length > 0;

  return (
    <>
      <h2>
        <Icon kind={card.kind} /> {card.name}
      </h2>
      <p className="muted">
        {card.kind} {title(card)}
      </p>
      <p className="actions">
        {namespace && state.namespace !== namespace && (
          <button type="button" onClick={() => act({ do: "filter", options: { namespace } })}>
            Show namespace {namespace}
          </button>
        )}
        {state.focus !== card.id && (
          <button type="button" onClick={() => act({ do: "focus", id: card.id })}>
            Only this and its neighbours
          </button>
        )}
      </p>
      <Numbers totals={isBackend ? card.incoming : card.outgoing} />
      <Chart links={isBackend ? incomingLinks : links.filter((link) => memberIds.has(link.source))} />
      <Services card={card} {...props} />
      <Neighbours name="Called by" arcs={incomingArcs} other="source" {...props} />
      <Neighbours name="Calls" arcs={outgoingArcs} other="destination" {...props} />
      {(incomingArcs.length > 0 || outgoingArcs.length > 0) && <Flows query={{ with: card.id }} />}
    </>
  );
}

/** Lists the services that a card's workloads back, with the number of healthy backends in each cluster. */
function Services({ card, live: { mesh } }: Props & { card: Card }) {
  const serviceNames = [...new Set(card.members.flatMap((member) => member.services))].sort();
  const clusterServices = mesh.clusters.get(card.cluster)?.status?.services ?? [];
  const services = clusterServices
    .filter((service) => serviceNames.includes(`${service.namespace}/${service.name}`))
    .slice(0, 20);
  if (services.length === 0) return null;

  return (
    <Section name="Services">
      <ul className="list">
        {services.map(({ namespace, name, global, backends }) => (
          <li key={`${namespace}/${name}`} className="cluster">
            <span>
              {namespace}/{name} {global && <span className="tag">global</span>}
            </span>
            <span className="muted">{backendText(backends)}</span>
            <Connections mesh={mesh} service={`${namespace}/${name}`} cluster={card.cluster} />
          </li>
        ))}
      </ul>
    </Section>
  );
}

/** Shows the open connections to a service in one cluster, and the errors that each cluster's clients see. */
function Connections({ mesh, service, cluster }: { mesh: Mesh; service: string; cluster: string }) {
  const clients = [...mesh.clusters.values()].flatMap(({ name, status }) =>
    (status?.serviceHealth ?? []).filter((health) => health.service === service).map((health) => ({ name, ...health })),
  );
  return (
    <>
      <p>
        {plural(openConnections(clients, cluster), "open connection")} to {cluster}
      </p>
      {clients.filter(errorText).map((health) => (
        <p key={health.name} className="bad">
          from {health.name}: {errorText(health)}
        </p>
      ))}
    </>
  );
}

function backendText(backends: Record<string, number>): string {
  const healthyCounts = Object.entries(backends).filter(([, count]) => count > 0);
  if (healthyCounts.length === 0) return "no healthy backend";

  return `backends: ${healthyCounts
    .sort()
    .map(([cluster, count]) => `${count} in ${cluster}`)
    .join(", ")}`;
}

const MAX_NEIGHBOURS = 30;

function Neighbours({
  name,
  arcs,
  other,
  view,
  act,
}: Props & { name: string; arcs: Arc[]; other: "source" | "destination" }) {
  if (arcs.length === 0) return null;

  const sortedArcs = arcs.sort((a, b) => b.totals.dropRate - a.totals.dropRate || b.totals.rate - a.totals.rate);

  return (
    <Section name={`${name} ${arcs.length}`}>
      <ul className="list">
        {sortedArcs.slice(0, MAX_NEIGHBOURS).map((arc) => {
          const card = view.cards.get(arc[other]);
          return (
            <li key={arc.id}>
              <button type="button" onClick={() => act({ do: "select", id: arc.id })} data-verdict={arc.verdict}>
                <span>{card && title(card)}</span>
                <ArcNumbers arc={arc} />
              </button>
            </li>
          );
        })}
      </ul>
      {arcs.length > MAX_NEIGHBOURS && <p className="muted">and {arcs.length - MAX_NEIGHBOURS} more</p>}
    </Section>
  );
}

export function ArcNumbers({ arc: { totals, verdict } }: { arc: Pick<Arc, "totals" | "verdict"> }) {
  if (verdict === "quiet") return <span className="muted">quiet</span>;
  return (
    <span>
      {totals.dropRate > 0 && <span className="bad">✕ {rate(totals.dropRate)} </span>}
      {totals.rate > 0 && rate(totals.rate)}
      {totals.p50 > 0 && <span className="muted"> · {duration(totals.p50)}</span>}
    </span>
  );
}
