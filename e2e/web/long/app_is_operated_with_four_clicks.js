// Everyday tasks on the page of an App, on a desktop and on a phone, each with at most four clicks from the overview.
// $ orlop up

import assert from "node:assert/strict";
import { createServer } from "node:http";
import { gone, logIn, scenario, shows } from "../browser.js";
import { TIMEOUT, apply, deployment, eventually, get, linkFor, orlop, settings, start } from "../cluster.js";
import { API_KEY, HOST, LAST_WORDS, createShop, deployBroken, deployGood, settled, shell } from "../shop.js";

const APP = { group: "orlop.dev", kind: "App", namespace: "shop", name: "shop" };
const MAX_CLICKS = 4;
const SCREENS = [
  { width: 1440, height: 900 },
  { width: 390, height: 844 },
];
/** Tabs of the App, each with texts that it shows. */
const TABS = {
  Overview: [HOST, "web", "0 3 29 2 *"],
  Releases: ["(current)", "Succeeded"],
  Logs: ["listening on 8080"],
  Variables: ["API_KEY"],
  Volumes: ["orders", "Last backups", "Complete"],
  Traffic: [],
  Objects: ["Kubernetes objects", "YAML of the App"],
};
const REFUSAL = /forbidden|permission|may not/i;
/** Selects steps by their names, such as `390 restore`. */
const SELECTED = new RegExp(process.env.ORLOP_TEST_STEPS ?? "");

/** Returns a word that no earlier step or run has used. */
const unique = (prefix) => `${prefix}-${Date.now()}`;
const tabLink = (tab, name) => tab.role("navigation", "Object").getByRole("link", { name, exact: true });
const appLink = (tab) => tab.page.locator(".app-row").getByRole("link", { name: "shop", exact: true });
const printKey = () => shell("echo $API_KEY");

/** Checks the view as it is in both themes. */
async function inspect(tab, name) {
  await gone(tab.page.getByText("Loading…"));
  await tab.checkWidth();
  for (const colorScheme of ["dark", "light"]) {
    await tab.page.emulateMedia({ colorScheme });
    await tab.checkAccessibility();
    await tab.screenshot(`${name}-${tab.page.viewportSize().width}-${colorScheme}`);
  }
}

/** Runs a task that begins in the overview, and counts the clicks that the page receives. */
async function fromOverview(tab, task) {
  await tab.go("");
  await tab.page.evaluate(() => {
    window.clicks = 0;
    document.onclick = () => void window.clicks++;
  });
  await task();
  const clicks = await tab.page.evaluate(() => window.clicks);
  console.log(`  ${clicks} clicks`);
  assert.ok(clicks > 0 && clicks <= MAX_CLICKS, `the task has taken ${clicks} clicks`);
}

async function openAppTab(tab, name) {
  await appLink(tab).click();
  await tabLink(tab, name).click();
}

/** Checks the dialog with its plan, and confirms it. */
async function confirm(tab, button, name) {
  await tab.dialog.getByRole("button", { name: button, exact: true, disabled: false }).waitFor();
  await inspect(tab, name);
  await tab.closeDialog(button);
}

async function changeVariable(tab) {
  const value = unique("key");
  await fromOverview(tab, async () => {
    await openAppTab(tab, "Variables");
    await tab.role("button", "Change API_KEY").click();
    // The field has the focus without a click.
    await tab.role("textbox", "Value").and(tab.page.locator(":focus")).fill(value);
    await confirm(tab, "Save", "variable-plan");
  });
  await eventually(async () => assert.equal(await printKey(), value));
  await settled();
}

async function rollBack(tab) {
  const before = await printKey();
  await orlop(`env -p shop set API_KEY=${unique("wrong")}`);
  await fromOverview(tab, async () => {
    await openAppTab(tab, "Releases");
    await tab.role("button", /^Roll back to release/).first().click();
    await confirm(tab, "Roll back", "rollback-plan");
  });
  await eventually(async () => assert.equal(await printKey(), before));
  await settled();
}

async function findLine(tab) {
  const word = unique("invoice");
  await shell(`{ echo before; echo ${word} was not sent; echo after; } >/proc/1/fd/1`);
  await eventually(async () => assert.ok((await orlop("compose -p shop logs web")).stdout.includes(word)));
  await orlop("delete pods --all -n shop");
  await fromOverview(tab, async () => {
    await openAppTab(tab, "Logs");
    await tab.role("searchbox", "Search the logs").click();
    await tab.page.keyboard.type(word);
    await shows(tab.role("region", "Logs"), "· 1 line");
    await shows(tab.role("log", "Lines"), `${word} was not sent`);
  });
  await inspect(tab, "log-search");
}

async function restoreVolume(tab) {
  const saved = unique("order");
  await shell(`echo ${saved} >/data/orders; sync`);
  await orlop("backup create");
  await shell("echo damaged >/data/orders; sync");
  await fromOverview(tab, async () => {
    await openAppTab(tab, "Volumes");
    await tab.role("button", "Restore").click();
    await confirm(tab, "Restore", "restore-plan");
  });
  assert.equal(await shell("cat /data/orders"), saved);
}

async function inspectTabs(tab) {
  await tab.go("", HOST);
  await inspect(tab, "overview");
  await appLink(tab).click();
  for (const [name, texts] of Object.entries(TABS)) {
    await tabLink(tab, name).click();
    await shows(tab.page.locator(".tabs [aria-current]"), name);
    await shows(tab.main, ...texts);
    await inspect(tab, `app-${name.toLowerCase()}`);
    if (name !== "Objects") assert.doesNotMatch(await tab.main.innerText(), /sha256:|\b65535\b/, name);
  }
}

async function findWhyItFailed(tab) {
  await deployBroken();
  await fromOverview(tab, async () => {
    await appLink(tab).click();
    await tab.role("link", "See why").waitFor();
    await inspect(tab, "app-failed");
    await tab.role("link", "See why").click();
    const failed = tab.role("article").filter({ hasText: "Failed, rolled back" }).first();
    await failed.waitFor();
    for (const button of await failed.getByRole("button", { name: "Why it failed" }).all()) await button.click();
    await shows(failed.locator(".reason"), /(code|status) 42/, LAST_WORDS);
  });
  await inspect(tab, "failed-release");
}

async function silenceAlert(tab) {
  const section = (name) => tab.page.locator("section").filter({ has: tab.role("heading", name) });
  const metadata = { name: "orlop-alerts", namespace: "kube-system" };
  await apply(
    { apiVersion: "v1", kind: "Secret", metadata, stringData: { webhook: "http://127.0.0.1:8006" } },
    deployment("stuck", { pod: { nodeSelector: { disk: "none" } } }),
  );
  const alert = section("Firing and pending").getByRole("listitem").filter({ hasText: "stuck" });
  await fromOverview(tab, async () => {
    await tab.role("navigation", "Views").getByRole("link", { name: "Alerts" }).click();
    // The server lists the problems only every 30 seconds.
    await alert.getByRole("button", { name: "Silence" }).click({ timeout: 2 * TIMEOUT });
    await confirm(tab, "Silence", "silence-plan");
  });
  await shows(section("Silences"), "stuck", "until");
  await inspect(tab, "alerts");

  await tab.role("button", "End silence").click();
  await tab.closeDialog("End silence");
  await shows(section("Silences"), "None.");
  await orlop("delete deployment stuck");
}

/** Returns the tab of a user with the role `view` in the namespace, but without `pods/log`. */
async function logInViewer() {
  const rules = (await get("clusterrole view")).rules
    .map((rule) => ({ ...rule, resources: rule.resources.filter((it) => it !== "pods/log") }))
    .filter((rule) => rule.resources.length > 0);
  const metadata = { name: "viewer", namespace: "shop" };
  const apiGroup = "rbac.authorization.k8s.io";
  const roleRef = { apiGroup, kind: "Role", name: "viewer" };
  const subjects = [{ kind: "ServiceAccount", ...metadata }];
  await apply(
    { apiVersion: "v1", kind: "ServiceAccount", metadata },
    { apiVersion: `${apiGroup}/v1`, kind: "Role", metadata, rules },
    { apiVersion: `${apiGroup}/v1`, kind: "RoleBinding", metadata, roleRef, subjects },
  );
  await start(settings.commands.team);
  return logIn(await linkFor("viewer -n shop"));
}

async function checkViewer(admin) {
  const line = unique("customer");
  await deployBroken();
  await shell(`echo ${line} >/proc/1/fd/1`);
  const value = await printKey();
  const streams = [
    ["variables", { object: APP, reveal: "API_KEY" }, value],
    ["logs", { object: APP, pattern: line }, line],
  ];

  const viewer = await logInViewer();
  await appLink(viewer).click();
  const texts = { ...TABS, Releases: ["Failed, rolled back"], Logs: [REFUSAL], Variables: [REFUSAL], Volumes: ["orders"] };
  for (const name of Object.keys(TABS)) {
    await tabLink(viewer, name).click();
    await shows(viewer.page.locator(".tabs [aria-current]"), name);
    await shows(viewer.main, ...texts[name]);
    await inspect(viewer, `viewer-${name.toLowerCase()}`);
    assert.equal(await viewer.role("button", /^(Roll back|Restart|Scale|Change|Reveal|Restore|Back up)/).count(), 0, name);
  }
  for (const text of [value, btoa(value), API_KEY, line, LAST_WORDS]) assert.equal(viewer.frameWith(text), undefined);

  for (const [name, params, text] of streams) {
    await eventually(async () => assert.ok(JSON.stringify(await admin.firstMessage(name, params)).includes(text), name));
    assert.match((await viewer.firstMessage(name, params)).error ?? "", REFUSAL, name);
  }
}

const STEPS = {
  variable: changeVariable,
  rollback: rollBack,
  logs: findLine,
  restore: restoreVolume,
  tabs: inspectTabs,
  failure: findWhyItFailed,
  alerts: silenceAlert,
};

/** Runs a step, which begins with a healthy App. */
async function step(name, run, tab) {
  if (!SELECTED.test(name)) return;
  console.log(name);
  await deployGood();
  await run(tab);
}

await scenario(async () => {
  createServer((_, response) => response.end()).listen(8006, "127.0.0.1");
  await createShop();
  const tab = await logIn();
  for (const screen of SCREENS) {
    await tab.page.setViewportSize(screen);
    for (const [name, run] of Object.entries(STEPS)) await step(`${screen.width} ${name}`, run, tab);
  }
  await step("viewer", checkViewer, tab);
}, 20 * TIMEOUT);
