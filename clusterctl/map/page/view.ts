// Decides what the map shows: single workloads, or whole namespaces where there are too many. Pure.
import { Kind } from "./protocol.ts";
import { idleServices, linkId, totals, verdict } from "./mesh.ts";
import type { Link, Mesh, MeshWorkload, Totals, Verdict } from "./mesh.ts";

/** With more workloads than this, a namespace is one card. */
const MAX_CARDS = 80;
/** With more arcs than this, the map is dense: only those of the selected card can be seen. */
const MAX_ARCS = 120;

export type Options = {
  /** Show only this card and those it talks to. */
  focus: string | null;
  /** Show only this namespace, and what it talks to. Empty for all. */
  namespace: string;
  onlyDrops: boolean;
  /** Show services without traffic. */
  idle: boolean;
};

export type Card = {
  id: string;
  cluster: string;
  namespace: string;
  name: string;
  kind: "workload" | "service" | "node" | "world" | "namespace";
  members: MeshWorkload[];
  incoming: Totals;
  outgoing: Totals;
};

export type Arc = {
  id: string;
  source: string;
  destination: string;
  links: Link[];
  totals: Totals;
  verdict: Verdict;
};

export type View = { cards: Map<string, Card>; arcs: Map<string, Arc>; isDense: boolean };

const KINDS = {
  [Kind.Pod]: "workload",
  [Kind.Node]: "node",
  [Kind.World]: "world",
  [Kind.Service]: "service",
} as const;

export function view(mesh: Mesh, options: Options): View {
  const links = [...mesh.links.values()].filter((link) => matches(mesh, link, options));
  const linked = new Set(links.flatMap((link) => [link.source, link.destination]));
  const idle = options.idle && !options.onlyDrops && !options.focus ? idleServices(mesh) : [];
  const workloads = [
    ...[...mesh.workloads.values()].filter((workload) => linked.has(workload.id) || workload.id === options.focus),
    ...idle.filter((service) => !options.namespace || service.namespace === options.namespace),
  ];
  const isGrouped = workloads.length > MAX_CARDS;
  const cardOf = new Map<string, string>();
  const members = new Map<string, MeshWorkload[]>();
  for (const workload of workloads) {
    const id = isGrouped && isClosed(workload, options) ? groupId(workload) : workload.id;
    cardOf.set(workload.id, id);
    members.set(id, [...(members.get(id) ?? []), workload]);
  }
  const arcs = arcsOf(links, cardOf);
  return { cards: cardsOf(members, links, cardOf), arcs, isDense: arcs.size > MAX_ARCS };
}

function matches(mesh: Mesh, link: Link, { focus, namespace, onlyDrops }: Options): boolean {
  if (focus && link.source !== focus && link.destination !== focus && !touchesGroup(mesh, link, focus)) return false;
  if (onlyDrops && !link.calls.some((call) => call.drops.length > 0)) return false;
  const ends = [link.source, link.destination].map((id) => mesh.workloads.get(id)?.namespace);
  return !namespace || ends.includes(namespace);
}

function touchesGroup(mesh: Mesh, link: Link, focus: string): boolean {
  return [link.source, link.destination].some((id) => {
    const workload = mesh.workloads.get(id);
    return workload !== undefined && groupId(workload) === focus;
  });
}

function isClosed(workload: MeshWorkload, { focus, namespace }: Options): boolean {
  return workload.id !== focus && (!namespace || workload.namespace !== namespace);
}

function groupId({ cluster, namespace, kind }: MeshWorkload): string {
  return namespace ? `namespace:${cluster}/${namespace}` : `${KINDS[kind]}s:${cluster}`;
}

/** Links between the same cards become one arc. Traffic inside of a closed namespace has none. */
function arcsOf(links: Link[], cardOf: Map<string, string>): Map<string, Arc> {
  const grouped = new Map<string, Pick<Arc, "source" | "destination" | "links">>();
  for (const link of links) {
    const [source, destination] = [cardOf.get(link.source), cardOf.get(link.destination)];
    if (!source || !destination || source === destination) continue;
    const id = linkId(source, destination);
    const known = grouped.get(id);
    if (known) known.links.push(link);
    else grouped.set(id, { source, destination, links: [link] });
  }
  const arcs = new Map<string, Arc>();
  for (const [id, arc] of grouped) {
    const sum = totals(arc.links.flatMap((link) => link.calls));
    arcs.set(id, { id, ...arc, totals: sum, verdict: verdict(sum) });
  }
  return arcs;
}

function cardsOf(members: Map<string, MeshWorkload[]>, links: Link[], cardOf: Map<string, string>): Map<string, Card> {
  const incoming = new Map<string, Link[]>();
  const outgoing = new Map<string, Link[]>();
  for (const link of links) {
    for (const [id, side] of [
      [link.source, outgoing],
      [link.destination, incoming],
    ] as const) {
      const card = cardOf.get(id) ?? "";
      const known = side.get(card);
      if (known) known.push(link);
      else side.set(card, [link]);
    }
  }
  const cards = new Map<string, Card>();
  for (const [id, list] of members) {
    const [first] = list;
    if (!first) continue;
    const [received, sent] = [incoming, outgoing].map((side) =>
      totals((side.get(id) ?? []).flatMap((link) => link.calls)),
    ) as [Totals, Totals];
    const isGroup = id !== first.id;
    cards.set(id, {
      id,
      cluster: first.cluster,
      namespace: first.namespace,
      name: isGroup ? first.namespace || `${KINDS[first.kind]}s` : first.name,
      kind: isGroup ? "namespace" : KINDS[first.kind],
      members: list,
      incoming: received,
      outgoing: sent,
    });
  }
  return cards;
}

/** Describes a card for people and screen readers. */
export function title(card: Pick<Card, "cluster" | "namespace" | "name" | "kind">): string {
  const parts = card.kind === "namespace" ? [card.cluster, card.name] : [card.cluster, card.namespace, card.name];
  return parts.filter(Boolean).join("/");
}
