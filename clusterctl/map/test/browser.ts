// Controls Chromium for tests.
import assert from "node:assert/strict";
import puppeteer from "puppeteer-core";
import type { Browser, Page } from "puppeteer-core";

const TIMEOUT = 30_000;

export const card = (id: string): string => `[data-card="${id}"]`;
export const arc = (source: string, destination: string): string =>
  `[data-arc="${JSON.stringify([source, destination]).replaceAll('"', '\\"')}"]`;

/** Runs a test with a new page. It fails if the console has an error or a warning. */
export async function withPage(url: string, test: (page: Page) => Promise<void>): Promise<void> {
  // Root, as which tests run, cannot use the sandbox.
  const browser: Browser = await puppeteer.launch({ executablePath: "/usr/bin/chromium", args: ["--no-sandbox"] });
  try {
    const page = await browser.newPage();
    const errors: string[] = [];
    page.on("pageerror", (error) => errors.push(String(error)));
    page.on("console", (message) => {
      if (["error", "warn"].includes(message.type())) errors.push(message.text());
    });
    page.setDefaultTimeout(TIMEOUT);
    await page.setViewport({ width: 1440, height: 860 });
    await page.goto(url);
    await test(page);
    assert.deepEqual(errors, []);
  } finally {
    await browser.close();
  }
}

/** Waits until a part of the page has this text. */
export async function hasText(page: Page, selector: string, text: string): Promise<void> {
  const found = page.waitForFunction(
    (selector, text) => [...document.querySelectorAll(selector)].some((part) => part.textContent?.includes(text)),
    {},
    selector,
    text,
  );
  await found.catch(async () => {
    const actual = await page.$$eval(selector, (parts) => parts.map((part) => part.textContent));
    assert.fail(`no ${selector} has the text ${JSON.stringify(text)}: ${JSON.stringify(actual)}`);
  });
}

/** Presses a button with the keyboard. A click can miss it, if live data moves it at that moment. */
export async function press(page: Page, selector: string): Promise<void> {
  const button = await page.waitForSelector(selector);
  await button?.press("Enter");
}

export const setScheme = (page: Page, value: "light" | "dark"): Promise<void> =>
  page.emulateMediaFeatures([{ name: "prefers-color-scheme", value }]);

/** Saves a dark and a light screenshot in the folder `LANDBRIDGE_SCREENSHOTS`, if it is set. */
export async function screenshot(page: Page, name: string): Promise<void> {
  const folder = process.env.LANDBRIDGE_SCREENSHOTS;
  if (!folder) return;
  for (const scheme of ["dark", "light"] as const) {
    await setScheme(page, scheme);
    await page.screenshot({ path: `${folder}/${name}-${scheme}.png` });
  }
}
