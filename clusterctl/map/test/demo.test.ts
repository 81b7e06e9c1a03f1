// The page in Chromium, with the running clusters of `clusterctl demo up`.
import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { test } from "node:test";
import { arc, card, hasText, press, screenshot, withPage } from "./browser.ts";

const { CLUSTERCTL: clusterctl = "clusterctl", LANDBRIDGE_MAP: url = "" } = process.env;

function demo(...args: string[]): void {
  const { status, stderr } = spawnSync(clusterctl, ["demo", ...args], { encoding: "utf8" });
  assert.equal(status, 0, stderr);
}

test("the map shows both clusters, a drop with its policy, and a failover", async () => {
  // Only cart may connect to db.
  const denied = spawn(clusterctl, ["demo", "exec", "a/web-1", "--", clusterctl, "demo", "load", "10.96.0.30:5432"]);
  try {
    await withPage(url, async (page) => {
      const isAllowed = '[data-verdict="allowed"]';
      const near = arc("pod:a/shop/web", "pod:a/shop/cart");
      const far = arc("pod:a/shop/web", "pod:b/shop/cart");
      for (const path of [near, far, arc("pod:b/shop/web", "pod:b/shop/cart")])
        await page.waitForSelector(path + isAllowed);
      for (const name of ["a", "b"]) await hasText(page, `[aria-label="cluster ${name}"] header > [title]`, "encrypted (");
      await page.setViewport({ width: 1440, height: 560 });
      await page.keyboard.press("f");
      await screenshot(page, "demo");

      await page.waitForSelector(`${card("pod:a/shop/web")}:not([data-verdict="allowed"])`);
      const drops = ".details .list button[data-verdict*=dropped], .details .list button:has(.bad)";
      await press(page, drops);
      await hasText(page, ".drops", "Policy denied");
      await hasText(page, ".drops", "CiliumNetworkPolicy shop/db");
      await hasText(page, ".flows li", "policy denied");
      await page.waitForSelector(".why:valid");
      await press(page, ".why button");
      await hasText(page, ".why + [role=status]", "The connection fails");
      await screenshot(page, "demo-why");
      await page.keyboard.press("Escape");

      demo("link", "b", "--cut");
      await page.waitForSelector(`${far}[data-verdict="quiet"]`);
      await page.waitForSelector(near + isAllowed);
      await screenshot(page, "demo-failover");
      demo("link", "b", "--clear");
      await page.waitForSelector(far + isAllowed);
    });
  } finally {
    denied.kill();
  }
});

test("the report of a drill has its charts", async () => {
  const times = ["--baseline=5s", "--duration=10s", "--recovery=10s", "--max-errors=10%"];
  const drill = ["drill", "run", "--kill=b", "--service=shop/cart", "--http=/", ...times];
  const { stdout, stderr } = spawnSync(clusterctl, drill, { encoding: "utf8" });
  const report = stdout.match(/^Report: (.*)$/m)?.[1];
  assert.ok(report, stdout + stderr);
  await withPage(`file://${report}`, async (page) => {
    await hasText(page, "h1", "cluster b is unreachable");
    assert.equal((await page.$$("svg rect.fault")).length, 3);
    await page.setViewport({ width: 1020, height: 1300 });
    await screenshot(page, "drill");
  });
});
