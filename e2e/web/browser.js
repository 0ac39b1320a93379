// Chromium, its tabs, and the checks that apply to every scenario.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { TIMEOUT, settings, startUi } from "./cluster.js";

const require = createRequire(settings.packages);
const { chromium } = require("playwright-core");
const axe = require("axe-core");

const FLAGS = [
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-gpu",
  "--disable-quic",
  "--disable-sync",
  "--no-first-run",
  "--no-proxy-server",
  "--host-resolver-rules=MAP *.test 127.0.0.1",
];

const tabs = [];
let browser;

/** Runs a test and exits. It also fails if a tab has a problem, and then prints what the tabs show. */
export async function scenario(run, timeout = 8 * TIMEOUT) {
  setTimeout(() => assert.fail(`the test has not ended after ${timeout / 1000} s`), timeout);
  browser = await chromium.launch({ executablePath: settings.chromium, args: FLAGS });
  try {
    await run();
    assert.equal(tabs.flatMap((tab) => tab.problems).length, 0, "a tab has problems");
  } catch (error) {
    process.exitCode = 1;
    console.error(error);
    for (const { page, problems } of tabs) {
      const content = await page.locator("body").ariaSnapshot().catch(String);
      console.error([`\n=== ${page.url()}`, ...problems, content].join("\n"));
    }
  }
  await browser.close();
  process.exit();
}

/** Returns a tab that shares no storage with others, at `url` if there is one. */
export async function openTab(url) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, reducedMotion: "reduce" });
  context.setDefaultTimeout(TIMEOUT);
  await context.addInitScript(() => {
    addEventListener("securitypolicyviolation", (event) => console.error(`CSP violation: ${event.violatedDirective}`));
  });
  const tab = new Tab(await context.newPage());
  tabs.push(tab);
  if (url) await tab.page.goto(url);
  return tab;
}

/** Returns a tab that is logged in with a link, by default with that of a new `orlop ui`. */
export async function logIn(link) {
  const tab = await openTab(link ?? (await startUi()).firstLine);
  await tab.role("navigation", "Views").waitFor();
  return tab;
}

/** Waits until an element contains each of these strings or regular expressions. */
export async function shows(locator, ...texts) {
  for (const hasText of texts) await locator.filter({ hasText }).first().waitFor();
}

/** Waits until no such element exists. */
export const gone = (locator) => locator.first().waitFor({ state: "detached" });

class Tab {
  /** Console errors, exceptions, CSP violations, pop-ups and findings of axe-core. */
  problems = [];
  /** Patterns of the console errors that the test causes: Chromium logs each request that fails. */
  expectedErrors = [];
  /** Messages that the page has received over WebSockets. */
  frames = [];

  constructor(page) {
    this.page = page;
    this.main = page.getByRole("main");
    this.dialog = page.getByRole("dialog");
    page.on("console", (message) => {
      const text = `${message.text()} at ${message.location().url}`;
      if (message.type() === "error" && !this.expectedErrors.some((it) => it.test(text))) this.problems.push(text);
    });
    page.on("pageerror", (error) => this.problems.push(error.stack || error.message));
    page.on("popup", (popup) => this.problems.push(`pop-up: ${popup.url()}`));
    page.on("dialog", (dialog) => {
      this.problems.push(`${dialog.type()}: ${dialog.message()}`);
      dialog.dismiss();
    });
    page.on("websocket", (socket) => socket.on("framereceived", ({ payload }) => this.frames.push(payload)));
  }

  role(role, name) {
    return this.page.getByRole(role, { name, exact: true });
  }

  /** Returns the first received message that contains a text. */
  frameWith(text) {
    return this.frames.find((frame) => frame.includes(text));
  }

  /** Goes to the view at `#/PATH` without a reload, and waits until it shows these texts. */
  async go(path, ...texts) {
    await this.page.evaluate(async (hash) => {
      if (location.hash === hash) return;
      location.hash = hash;
      await new Promise((resolve) => addEventListener("hashchange", () => setTimeout(resolve), { once: true }));
    }, `#/${path}`);
    await shows(this.main, ...texts);
  }

  /** Like `go`, and checks the accessibility of the view. */
  async visit(path, ...texts) {
    await this.go(path, ...texts);
    await gone(this.main.getByText("Loading…"));
    await this.checkAccessibility();
  }

  /** Records the serious and critical findings of axe-core. */
  async checkAccessibility(frame = this.page) {
    if (!(await frame.evaluate(() => "axe" in window))) await frame.evaluate(axe.source);
    const findings = await frame.evaluate(async () => {
      // Colours have no defined contrast during a transition.
      const finite = document.getAnimations().filter((it) => it.effect.getTiming().iterations < Infinity);
      finite.forEach((animation) => animation.finish());
      const { violations } = await axe.run({ iframes: false, preload: false, resultTypes: ["violations"] });
      const serious = violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
      return serious.map(({ id, nodes: [node] }) => `${id} at ${location.hash}: ${node.html}\n${node.failureSummary}`);
    });
    this.problems.push(...findings);
  }

  /** Records what does not fit the window. Dialogs count too (Dokploy/dokploy#3986). */
  async checkWidth() {
    const { page, problems } = this;
    const boxes = page.locator("html, dialog");
    const excess = await boxes.evaluateAll((all) => Math.max(...all.map((it) => it.scrollWidth - it.clientWidth)));
    if (excess > 0) problems.push(`${page.url()} is ${excess} pixels too wide`);

    // Text in a narrow column has one word per line.
    const squeezed = await page.locator("main :is(p, td, dd, .reason)").evaluateAll((all) =>
      all.filter((it) => it.innerText.length > 40 && it.offsetWidth > 0 && it.offsetWidth < 120).map((it) => it.innerText),
    );
    problems.push(...squeezed.map((text) => `${page.url()} has too little room for: ${text}`));
  }

  /** Saves NAME.png in the folder ORLOP_TEST_SCREENSHOTS, if that is set. */
  async screenshot(name) {
    const folder = process.env.ORLOP_TEST_SCREENSHOTS;
    if (folder) await this.page.screenshot({ path: `${folder}/${name}.png`, fullPage: !(await this.dialog.count()) });
  }

  /** Presses a button of the dialog, and waits until the dialog has closed. */
  async closeDialog(name) {
    await this.dialog.getByRole("button", { name, exact: true }).click();
    await gone(this.dialog);
  }

  /** Starts a command, or a shell, in the terminal tab of an object. Returns its `screen`, and `enter` for a line. */
  async startTerminal(object, command = "") {
    await this.visit(`${object}/terminal`);
    await this.role("textbox", "Command").fill(command);
    await this.role("button", "Start").click();
    const frame = this.page.getByTitle("Terminal", { exact: true }).contentFrame();
    const enter = (line) => frame.getByRole("textbox").pressSequentially(`${line}\n`);
    return { frame, screen: frame.getByRole("list"), enter };
  }

  /** Opens a stream without the code of the page, as an attacker would. Returns its first message with content. */
  firstMessage(open, params) {
    const request = (message) =>
      new Promise((resolve, reject) => {
        const url = `${location.origin.replace("http", "ws")}/socket`;
        const socket = new WebSocket(url, ["orlop", localStorage.getItem("token")]);
        socket.onopen = () => socket.send(JSON.stringify(message));
        socket.onclose = () => reject(new Error("the WebSocket was closed"));
        socket.onmessage = (event) => {
          const { id, data } = JSON.parse(event.data);
          if (id !== message.id || (message.open === "logs" && data?.length === 0)) return;
          resolve(JSON.parse(event.data));
          socket.close();
        };
      });
    return this.page.evaluate(request, { id: 1, open, params });
  }
}
