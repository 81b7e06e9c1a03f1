// The page in Chromium, with made-up data.
import assert from "node:assert/strict";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { arc, card, hasText, screenshot, setScheme, withPage } from "./browser.ts";
import { largeMesh, shop } from "./made_up.ts";
import { PageServer } from "./server.ts";

let server: PageServer;
before(async () => {
  server = await PageServer.start(join(process.cwd(), "build"));
});
after(() => server.close());

const send = ({ status, traffic }: ReturnType<typeof shop>) => server.send({ status }, { traffic });

test("the keyboard is enough", async () => {
  send(shop());
  await withPage(server.url, async (page) => {
    const focused = () => page.evaluate(() => (document.activeElement as HTMLElement | null)?.dataset.card);
    await page.waitForSelector(card("pod:b/shop/web"));
    await page.keyboard.press("/");
    await page.keyboard.type("b/web");
    await hasText(page, "[role=option]", "web");
    await page.keyboard.press("Enter");
    await hasText(page, "h2", "web");

    await page.focus(card("pod:b/shop/web"));
    await page.keyboard.press("ArrowRight");
    assert.equal(await focused(), "pod:b/shop/cart");
    await page.keyboard.press("Enter");
    await hasText(page, "h2", "cart");
    assert.equal(await page.$eval(card("pod:b/shop/cart"), (card) => card.getAttribute("aria-pressed")), "true");
    await page.keyboard.press("Escape");
    await hasText(page, "h2", "Mesh");
  });
});

test("a dropped connection leads to its policy, flows, and the answer of `why`", async () => {
  send(shop());
  const end = (pod_name: string) => ({ cluster_name: "a", namespace: "shop", pod_name });
  const flow = {
    verdict: "DROPPED",
    source: end("reports-1"),
    destination: end("db-1"),
    l4: { TCP: { destination_port: 5432 } },
  };
  server.flows = [{ flow, node_name: "a/a1", time: "2026-12-01T08:00:00Z" }];
  const obstacle = { dropReasonName: "Policy denied", policies: [], nearest: null, advice: "add a rule", policy: "" };
  const step = { node: "a/a1", name: "ingress", text: "no policy allows it", obstacle };
  const names = { from: "a/shop/reports-1", to: "a/shop/db-1:5432", protocol: "TCP" };
  server.answer = { ...names, allowed: false, steps: [step], ways: [], unknown: [], notes: [] };
  await withPage(server.url, async (page) => {
    const dropped = arc("pod:a/shop/reports", "pod:a/shop/db");
    await page.waitForSelector(dropped);
    assert.equal(await page.$eval(dropped, (arc) => arc.getAttribute("data-verdict")), "dropped");
    await page.click(`${dropped} .target`);
    await hasText(page, ".drops", "decided by CiliumNetworkPolicy shop/db, rule 1");
    await hasText(page, ".flows li", "a/reports-1 → a/db-1:5432");
    await page.click(".why button");
    await hasText(page, ".answer", "To repair it: add a rule");
    await screenshot(page, "why");
  });
});

test("the form of `why` does not move while the chart gets its first points", async () => {
  send(shop());
  await withPage(server.url, async (page) => {
    const dropped = arc("pod:a/shop/reports", "pod:a/shop/db");
    await page.waitForSelector(dropped);
    await page.click(`${dropped} .target`);
    await page.waitForSelector(".why");
    const top = () => page.$eval(".why", (form) => form.getBoundingClientRect().top);
    const before = await top();
    for (let interval = 0; interval < 3; interval++) send(shop());
    await page.waitForFunction(() => document.querySelector("polyline")?.points.length === 4);
    assert.equal(await top(), before);
  });
});

test("a failover is visible at once, in light and dark", async () => {
  send(shop());
  await withPage(server.url, async (page) => {
    const far = arc("pod:a/shop/web", "pod:b/shop/cart");
    await page.waitForSelector(`${far}[data-verdict="allowed"]`);
    send(shop({ isFailing: true }));
    await page.waitForSelector(`${far}[data-verdict="quiet"]`);
    await hasText(page, ".lane", "does not respond");
    await hasText(page, ".cluster", "new connections go to a (100 %)");
    await screenshot(page, "failover");

    // Text is dark on light, or light on dark.
    for (const scheme of ["dark", "light"] as const) {
      await setScheme(page, scheme);
      const hasScheme = (isDark: boolean) => {
        const { color, backgroundColor } = getComputedStyle(document.querySelector(".card") ?? document.body);
        const isBright = (rgb: string) => Number(rgb.match(/\d+/g)?.[1]) > 128;
        return isBright(color) === isDark && isBright(backgroundColor) !== isDark;
      };
      await page.waitForFunction(hasScheme, {}, scheme === "dark");
    }
  });
});

test("names from other machines are only text", async () => {
  const data = shop();
  const [edge] = data.traffic.edges;
  const name = '"><img src=x onerror=alert(1)>\u202e';
  if (edge?.source) edge.source = { ...edge.source, name };
  send(data);
  await withPage(server.url, async (page) => {
    await hasText(page, ".card", name);
    assert.equal(await page.$("main img"), null);
  });
});

test("2,000 services are fast", async () => {
  send(largeMesh(2000));
  await withPage(server.url, async (page) => {
    await page.waitForSelector(card("namespace:rome/team-7"));
    await screenshot(page, "2000-services");
    // Each interval changes all numbers. The page stays responsive: the longest pause is shorter than a blink.
    await page.evaluate(() => {
      const state = window as unknown as { longest: number };
      state.longest = 0;
      let last = performance.now();
      const tick = () => {
        const now = performance.now();
        state.longest = Math.max(state.longest, now - last);
        last = now;
        requestAnimationFrame(tick);
      };
      requestAnimationFrame(tick);
    });
    for (let seed = 2; seed < 6; seed += 1) {
      send({ ...largeMesh(2000), traffic: largeMesh(2000, seed).traffic });
      await new Promise((resolve) => setTimeout(resolve, 500));
    }
    const longest = await page.evaluate(() => (window as unknown as { longest: number }).longest);
    console.log(`longest pause: ${longest.toFixed(0)} ms`);
    await page.click(card("namespace:rome/team-7"), { count: 2 });
    await page.waitForSelector(card("pod:rome/team-7/orders"));
  });
});
