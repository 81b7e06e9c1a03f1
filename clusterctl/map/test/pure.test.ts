import assert from "node:assert/strict";
import { test } from "node:test";
import { flowText, whyArguments } from "../page/flow_text.ts";
import { compact, duration } from "../page/format.ts";
import { routes } from "../page/health.ts";
import { layout, neighbour } from "../page/layout.ts";
import { EMPTY, idleServices, linkId, totals, verdict, withStatus, withTraffic } from "../page/mesh.ts";
import type { Mesh } from "../page/mesh.ts";
import type { ClusterLink, ClusterStatus, Status, Traffic } from "../page/protocol.ts";
import { search } from "../page/search.ts";
import { START, reduce } from "../page/state.ts";
import { view } from "../page/view.ts";
import { cluster, edge, largeMesh, pod, shop, traffic } from "./made_up.ts";

const mesh = ({ status, traffic }: { status: Status; traffic: Traffic }): Mesh =>
  withTraffic(withStatus(EMPTY, status), traffic, 0);

test("rates are per second, whatever the interval is", () => {
  const [a, b] = [pod("a", "shop", "web"), pod("b", "shop", "cart")];
  const drops = [{ reason: 133, name: "Policy denied", packets: 10, policies: ["NetworkPolicy shop/cart"] }];
  const seen = withTraffic(EMPTY, traffic([edge(a, b, { connections: 50, drops })], { intervalMillis: 5000 }), 0);
  const link = seen.links.get(linkId("pod:a/shop/web", "pod:b/shop/cart"));
  assert.deepEqual([link?.calls[0]?.rate, link?.calls[0]?.drops[0]?.packets], [10, 2]);
});

test("a silent connection becomes quiet, and is forgotten later", () => {
  const full = traffic([edge(pod("a", "shop", "web"), pod("a", "shop", "db"))]);
  const once = withTraffic(EMPTY, full, 0);
  const quiet = withTraffic(once, traffic([]), 2000);
  const [link] = [...quiet.links.values()];
  assert.equal(verdict(totals(link?.calls ?? [])), "quiet");
  assert.deepEqual(link?.rates, [10, 0]);
  assert.equal(withTraffic(quiet, traffic([]), 3_600_000).links.size, 0);
});

test("the verdict tells whether some or all packets are dropped", () => {
  const of = (rate: number, dropRate: number, p50: number) => verdict({ rate, dropRate, p50 });
  assert.deepEqual([of(5, 0, 0), of(5, 0, 9), of(5, 1, 9)], ["allowed", "allowed", "partly dropped"]);
  assert.deepEqual([of(5, 1, 0), of(0, 1, 0), of(0, 0, 0)], ["dropped", "dropped", "quiet"]);
});

test("an unreachable cluster keeps its services", () => {
  const before = withStatus(EMPTY, { clusters: [cluster("b", [["shop", "db"]])], unreachable: [] });
  const after = withStatus(before, { clusters: [], unreachable: [{ name: "b", reason: "no response" }] });
  assert.equal(after.clusters.get("b")?.unreachable, "no response");
  assert.deepEqual(
    idleServices(after).map((service) => service.id),
    ["service:b/shop/db"],
  );
});

test("services with traffic are not shown as idle", () => {
  assert.deepEqual(
    idleServices(mesh(shop())).map((service) => service.id),
    ["service:a/shop/mail", "service:b/shop/mail"],
  );
});

test("services stay on the map when their traffic is forgotten", () => {
  const later = withTraffic(mesh(shop()), traffic([]), 3_600_000);
  const { cards } = view(later, { ...START, idle: true });
  assert.ok(cards.has("service:a/shop/cart") && later.workloads.size === 0, [...cards.keys()].join());
});

test("2,000 services become a card for each namespace, and one can be opened", () => {
  const large = mesh(largeMesh(2000));
  const all = view(large, START);
  assert.ok(all.cards.size < 200 && all.isDense, `${all.cards.size} cards`);
  const members = [...all.cards.values()].reduce((sum, card) => sum + card.members.length, 0);
  assert.ok(members > 1900 && members <= 2000, `${members} members`);

  const open = view(large, { ...START, namespace: "team-7" });
  const own = [...open.cards.values()].filter((card) => card.namespace === "team-7");
  assert.ok(own.length > 30 && own.every((card) => card.kind !== "namespace"));

  const focus = view(large, { ...START, focus: "pod:paris/team-7/orders" });
  assert.ok(focus.cards.has("pod:paris/team-7/orders") && focus.cards.size < 20);
});

test("only drops can be shown", () => {
  const { arcs, cards } = view(mesh(shop()), { ...START, onlyDrops: true });
  assert.deepEqual([...arcs.values()].map((arc) => arc.verdict).sort(), ["dropped", "partly dropped"]);
  assert.equal(cards.size, 4);
});

test("cards have a lane for each cluster, callers on the left, and never overlap", () => {
  for (const [data, options] of [
    [shop(), START],
    [largeMesh(600), START],
    [largeMesh(600), { ...START, namespace: "team-3" }],
  ] as const) {
    const { cards, arcs, isDense } = view(mesh(data), options);
    const placed = layout([...cards.values()], isDense ? [] : [...arcs.values()]);
    const boxes = [...cards.values()].map((card) => ({ card, box: placed.cards.get(card.id) }));
    for (const { card, box } of boxes) {
      const lane = placed.lanes.get(card.cluster);
      assert.ok(box && lane && box.y >= lane.y && box.y + box.height <= lane.y + lane.height, card.id);
      assert.ok(box.x >= lane.x && box.x + box.width <= lane.x + lane.width, card.id);
      const meets = boxes.some(
        ({ box: other }) =>
          other && other !== box && Math.abs(other.x - box.x) < box.width && Math.abs(other.y - box.y) < box.height,
      );
      assert.ok(!meets, `${card.id} overlaps another card`);
    }
  }
  const { cards } = layout([...view(mesh(shop()), START).cards.values()], [...view(mesh(shop()), START).arcs.values()]);
  const x = (name: string) => cards.get(`pod:a/shop/${name}`)?.x ?? NaN;
  assert.ok(x("web") < x("cart") && x("cart") < x("db"));
});

test("arrow keys go to the nearest card in their direction, and back", () => {
  const { cards, arcs } = view(mesh(shop()), START);
  const placed = layout([...cards.values()], [...arcs.values()]).cards;
  const right = neighbour(placed, "pod:b/shop/web", "ArrowRight");
  assert.equal(right, "pod:b/shop/cart");
  assert.equal(neighbour(placed, "pod:b/shop/cart", "ArrowLeft"), "pod:b/shop/web");
  assert.equal(neighbour(placed, "pod:b/shop/db", "ArrowRight"), null);
  assert.equal(neighbour(placed, "gone", "ArrowUp"), null);
});

test("the search finds the best name first", () => {
  const found = search(mesh(largeMesh(2000)), "orders team-7/rome");
  assert.deepEqual(found[0]?.workload.id, "pod:rome/team-7/orders");
  assert.ok(found.length <= 12);
  assert.deepEqual(search(mesh(shop()), "nothing"), []);
  assert.deepEqual(search(mesh(shop()), "  "), []);
});

test("Escape goes back step by step", () => {
  const focused = reduce(reduce(START, { do: "filter", options: { namespace: "shop" } }), { do: "focus", id: "x" });
  const selected = reduce(focused, { do: "select", id: "y" });
  const steps = [1, 2, 3].reduce((states) => [...states, reduce(states.at(-1) ?? START, { do: "back" })], [selected]);
  assert.deepEqual(
    steps.map(({ focus, selected, namespace }) => [focus, selected, namespace]),
    [
      ["x", "y", "shop"],
      ["x", "x", "shop"],
      [null, null, "shop"],
      [null, null, ""],
    ],
  );
});

test("flows have the policy that decided, and the arguments of `why`", () => {
  const flow = {
    verdict: "DROPPED",
    drop_reason_desc: "POLICY_DENIED",
    l4: { TCP: { source_port: 40000, destination_port: 5432 } },
    source: { cluster_name: "a", namespace: "shop", pod_name: "web-1" },
    destination: { cluster_name: "b", namespace: "shop", pod_name: "db-1" },
    ingress_denied_by: [{ kind: "NetworkPolicy", namespace: "shop", name: "db" }],
  };
  const { result, isBad, destination } = flowText(flow);
  assert.deepEqual([result, isBad, destination], ["policy denied · by NetworkPolicy shop/db", true, "b/db-1:5432"]);
  assert.deepEqual(whyArguments(flow), { from: "a/shop/web-1", to: "b/shop/db-1:5432" });
  const outside = { ...flow, destination: {}, IP: { destination: "192.0.2.1" }, l4: { UDP: { destination_port: 53 } } };
  assert.equal(whyArguments(outside)?.to, "192.0.2.1:53/udp");
  assert.equal(whyArguments({ IP: {} }), null);
});

test("numbers have three digits at most", () => {
  assert.deepEqual([0, 0.004, 0.25, 9.996, 12.34, 999.7, 1234, 2_500_000].map(compact), [
    "0",
    "<0.01",
    "0.25",
    "10",
    "12.3",
    "1k",
    "1.23k",
    "2.5M",
  ]);
  assert.deepEqual([0, 420, 1234, 2_000_000].map(duration), ["–", "420 µs", "1.23 ms", "2 s"]);
});

test("a lane names the transit cluster only while it carries the traffic", () => {
  const described = (transitPaths: number) => {
    const forwarding = { ownBorders: [], peerBorders: ["b1", "b2"], via: "c", transitPaths };
    const link = { cluster: "b", forwarding } as unknown as ClusterLink;
    return routes({ cluster: "a", links: [link] } as ClusterStatus);
  };

  assert.deepEqual(described(0), {
    text: "through border nodes",
    details: "to b: through b/b1 or b2, and via c if that fails",
  });
  assert.deepEqual(described(4), { text: "to b via c", details: "to b: through cluster c, then b/b1 or b2" });
});
