// This module decides which cards and arcs the map shows. A card stands for one workload, or for a whole namespace when
// there are too many workloads. The module has no side effects.
import { Kind } from "./protocol.ts";
import { idleServices, linkId, totals, verdict } from "./mesh.ts";
import type { Link, Mesh, MeshWorkload, Totals, Verdict } from "./mesh.ts";

/** When the map has more workloads than this, each namespace is collapsed into one card. */
const MAX_CARDS = 80;
/** A map with more arcs than this is considered dense, and shows only the arcs of the selection. */
const MAX_ARCS = 120;

export type Options = {
  /** Restricts the map to the card with this ID and the cards that it exchanges traffic with. */
  focus: string | null;
  /** Restricts the map to this namespace and its traffic peers. An empty string selects all namespaces. */
  namespace: string;
  onlyDrops: boolean;
  /** Controls whether the map includes services without traffic. */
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
  const linkedIds = new Set(links.flatMap((link) => [link.source, link.destination]));
  const idleWorkloads = options.idle && !options.onlyDrops && !options.focus ? idleServices(mesh) : [];
  const workloads = [
    ...[...mesh.workloads.values()].filter((workload) => linkedIds.has(workload.id) || workload.id === options.focus),
    ...idleWorkloads.filter((service) => !options.namespace || service.namespace === options.namespace),
  ];

  const isGrouped = workloads.length > MAX_CARDS;
  const cardIdByWorkload = new Map<string, string>();
  const members = new Map<string, MeshWorkload[]>();

  for (const workload of workloads) {
    const id = isGrouped && isCollapsed(workload, options) ? groupId(workload) : workload.id;
    cardIdByWorkload.set(workload.id, id);
    members.set(id, [...(members.get(id) ?? []), workload]);
  }

  const arcs = arcsOf(links, cardIdByWorkload);
  return { cards: cardsOf(members, links, cardIdByWorkload), arcs, isDense: arcs.size > MAX_ARCS };
}

function matches(mesh: Mesh, link: Link, { focus, namespace, onlyDrops }: Options): boolean {
  if (focus && link.source !== focus && link.destination !== focus && !touchesGroup(mesh, link, focus)) return false;
  if (onlyDrops && !link.calls.some((call) => call.drops.length > 0)) return false;

  const endpointNamespaces = [link.source, link.destination].map((id) => mesh.workloads.get(id)?.namespace);
  return !namespace || endpointNamespaces.includes(namespace);
}

function touchesGroup(mesh: Mesh, link: Link, focus: string): boolean {
  return [link.source, link.destination].some((id) => {
    const workload = mesh.workloads.get(id);
    return workload !== undefined && groupId(workload) === focus;
  });
}

function isCollapsed(workload: MeshWorkload, { focus, namespace }: Options): boolean {
  return workload.id !== focus && (!namespace || workload.namespace !== namespace);
}

function groupId({ cluster, namespace, kind }: MeshWorkload): string {
  return namespace ? `namespace:${cluster}/${namespace}` : `${KINDS[kind]}s:${cluster}`;
}

/** Merges the links between the same two cards into one arc. Traffic within a single card gets no arc. */
function arcsOf(links: Link[], cardIdByWorkload: Map<string, string>): Map<string, Arc> {
  const linkGroups = new Map<string, Pick<Arc, "source" | "destination" | "links">>();
  for (const link of links) {
    const source = cardIdByWorkload.get(link.source);
    const destination = cardIdByWorkload.get(link.destination);
    if (!source || !destination || source === destination) continue;

    const id = linkId(source, destination);
    const linkGroup = linkGroups.get(id);
    if (linkGroup) linkGroup.links.push(link);
    else linkGroups.set(id, { source, destination, links: [link] });
  }

  const arcs = new Map<string, Arc>();
  for (const [id, arc] of linkGroups) {
    const arcTotals = totals(arc.links.flatMap((link) => link.calls));
    arcs.set(id, { id, ...arc, totals: arcTotals, verdict: verdict(arcTotals) });
  }

  return arcs;
}

function cardsOf(
  members: Map<string, MeshWorkload[]>,
  links: Link[],
  cardIdByWorkload: Map<string, string>,
): Map<string, Card> {
  const incomingLinks = new Map<string, Link[]>();
  const outgoingLinks = new Map<string, Link[]>();
  for (const link of links) {
    for (const [id, linksByCard] of [
      [link.source, outgoingLinks],
      [link.destination, incomingLinks],
    ] as const) {
      const card = cardIdByWorkload.get(id) ?? "";
      const cardLinks = linksByCard.get(card);
      if (cardLinks) cardLinks.push(link);
      else linksByCard.set(card, [link]);
    }
  }

  const cards = new Map<string, Card>();
  for (const [id, workloads] of members) {
    const [firstWorkload] = workloads;
    if (!firstWorkload) continue;

    const incomingCalls = (incomingLinks.get(id) ?? []).flatMap((link) => link.calls);
    const outgoingCalls = (outgoingLinks.get(id) ?? []).flatMap((link) => link.calls);
    const isGroup = id !== firstWorkload.id;
    cards.set(id, {
      id,
      cluster: firstWorkload.cluster,
      namespace: firstWorkload.namespace,
      name: isGroup ? firstWorkload.namespace || `${KINDS[firstWorkload.kind]}s` : firstWorkload.name,
      kind: isGroup ? "namespace" : KINDS[firstWorkload.kind],
      members: workloads,
      incoming: totals(incomingCalls),
      outgoing: totals(outgoingCalls),
    });
  }

  return cards;
}

/** Returns the qualified name of a card, such as CLUSTER/NAMESPACE/NAME. */
export function title(card: Pick<Card, "cluster" | "namespace" | "name" | "kind">): string {
  const parts = card.kind === "namespace" ? [card.cluster, card.name] : [card.cluster, card.namespace, card.name];
  return parts.filter(Boolean).join("/");
}
