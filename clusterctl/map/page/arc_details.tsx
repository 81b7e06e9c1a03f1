import { useState } from "react";
import { ArcNumbers } from "./card_details.tsx";
import { Section } from "./section.tsx";
import { Flows } from "./flows.tsx";
import { duration, rate } from "./format.ts";
import { totals, verdict } from "./mesh.ts";
import type { Link } from "./mesh.ts";
import { Chart, Numbers } from "./numbers.tsx";
import type { Props } from "./props.ts";
import type { Flow } from "./protocol.ts";
import { title } from "./view.ts";
import type { Arc } from "./view.ts";
import { Why } from "./why.tsx";

export function ArcDetails({ arc, ...props }: Props & { arc: Arc }) {
  const { view, act } = props;
  const source = view.cards.get(arc.source);
  const destination = view.cards.get(arc.destination);
  const [flow, setFlow] = useState<Flow | null>(null);

  const cardButton = (card: typeof source) =>
    card && (
      <button type="button" className="link" onClick={() => act({ do: "select", id: card.id })}>
        {title(card)}
      </button>
    );

  return (
    <>
      <h2>
        {source?.name} → {destination?.name}
      </h2>
      <p>
        {cardButton(source)} → {cardButton(destination)}
      </p>
      <Numbers totals={arc.totals} />
      <Drops arc={arc} />
      <Chart links={arc.links} />
      {arc.links.length > 1 ? <Links {...props} links={arc.links} /> : <Calls arc={arc} />}
      <Requests arc={arc} />
      <Why flow={flow} />
      <Flows query={{ from: arc.source, to: arc.destination }} onNewest={setFlow} />
    </>
  );
}

function Drops({ arc: { totals } }: { arc: Arc }) {
  if (totals.drops.length === 0) return null;
  return (
    <Section name="Dropped">
      <ul className="drops">
        {totals.drops.map((drop) => (
          <li key={drop.name}>
            <b className="bad">✕ {drop.name}</b> {rate(drop.packets)}
            {drop.policies.map((policy) => (
              <div key={policy}>decided by {policy}</div>
            ))}
          </li>
        ))}
      </ul>
    </Section>
  );
}

function Calls({ arc }: { arc: Arc }) {
  return (
    <Section name="Ports">
      <table>
        <thead>
          <tr>
            <th>Service</th>
            <th>Port</th>
            <th>Rate</th>
            <th>p50</th>
            <th>p99</th>
          </tr>
        </thead>
        <tbody>
          {arc.links
            .flatMap((link) => link.calls)
            .filter((call) => !call.requests)
            .map((call) => (
              <tr key={`${call.service} ${call.port} ${call.protocol}`}>
                <td>{call.service || <span className="muted">by address</span>}</td>
                <td>
                  {call.port > 0 && call.port} {call.protocol}
                </td>
                <td>{rate(call.rate)}</td>
                <td>{duration(call.p50)}</td>
                <td>{duration(call.p99)}</td>
              </tr>
            ))}
        </tbody>
      </table>
    </Section>
  );
}

/** Shows the rate, errors and latency of the requests that L7 policies inspect. */
function Requests({ arc }: { arc: Arc }) {
  const calls = arc.links.length === 1 ? arc.links.flatMap((link) => link.calls) : [];
  const rows = calls.flatMap(({ port, protocol, requests }) => (requests ? [{ port, protocol, ...requests }] : []));
  if (rows.length === 0) return null;

  return (
    <Section name="Requests">
      <table>
        <thead>
          <tr>
            <th>Port</th>
            <th>Rate</th>
            <th>Failed</th>
            <th>Denied</th>
            <th>p50</th>
            <th>p99</th>
          </tr>
        </thead>
        <tbody>
          {rows.map(({ port, protocol, count, failed, denied, p50Micros, p99Micros }) => (
            <tr key={`${port} ${protocol}`}>
              <td>
                {port} {protocol}
              </td>
              <td>{rate(count)}</td>
              <td className={failed > 0 ? "bad" : undefined}>{rate(failed)}</td>
              <td className={denied > 0 ? "bad" : undefined}>{rate(denied)}</td>
              <td>{duration(p50Micros)}</td>
              <td>{duration(p99Micros)}</td>
            </tr>
          ))}
        </tbody>
      </table>
    </Section>
  );
}

const MAX_LINKS = 20;

/** Lists the links that an arc combines, ordered by drop rate and then by connection rate. */
function Links({ links, live: { mesh }, act, view }: Props & { links: Link[] }) {
  const linkTotals = links.map((link) => ({ link, sum: totals(link.calls) }));
  linkTotals.sort((a, b) => b.sum.dropRate - a.sum.dropRate || b.sum.rate - a.sum.rate);

  return (
    <Section name={`${links.length} connections`}>
      <ul className="list">
        {linkTotals.slice(0, MAX_LINKS).map(({ link, sum }) => {
          const source = mesh.workloads.get(link.source);
          const destination = mesh.workloads.get(link.destination);
          if (!source || !destination) return null;

          return (
            <li key={link.id}>
              <button type="button" onClick={() => act({ do: "find", workload: destination, view })}>
                <span>
                  {source.name} → {destination.name}
                </span>
                <ArcNumbers arc={{ totals: sum, verdict: verdict(sum) }} />
              </button>
            </li>
          );
        })}
      </ul>
    </Section>
  );
}
