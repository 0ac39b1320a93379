// All views on a light desktop and on a dark phone, the bytes that they need, the search, and addresses.
// $ orlop up

import assert from "node:assert/strict";
import { gone, openTab, scenario, shows } from "../browser.js";
import { apply, deployment, orlop, rolledOut, service, startUi } from "../cluster.js";

const NAME = "storefront-with-a-name-that-is-wider-than-a-phone";
const OBJECT = `object/Deployment.apps/default/${NAME}`;
const VIEWS = [
  ["", "deployment/stuck", "node-1"],
  ["applications", "shop.example.com"],
  ["nodes", "What if it fails?", "Disk"],
  ["alerts", "No receiver", "orlop alerts add"],
  ["network", "No node uses WireGuard"],
  ["images", "No images"],
  ["builds", "No builds"],
  ["resources", "ConfigMaps"],
  ["resources/Pod", NAME],
  ["resources/Service", "ClusterIP"],
  ["object/Node/-/node-1/failure", "orlop plan --lose"],
  [OBJECT, "Conditions", "shop.example.com"],
  [`${OBJECT}/logs`, "listens on 8080"],
  [`${OBJECT}/events`, "Scaled"],
  [`${OBJECT}/revisions`, "restartedAt"],
  [`${OBJECT}/yaml`, "replicas:"],
  [`${OBJECT}/terminal`, "Run a shell"],
  [`${OBJECT}/charts?range=10m`, "Memory"],
];

async function checkViews(tab) {
  for (const [path, ...texts] of VIEWS) {
    await tab.visit(path, ...texts);
    await tab.checkWidth();
  }
  for (const [button, text] of [
    ["Scale", "Equivalent command"],
    [/^Search/, "Applications"],
  ]) {
    await tab.role("button", button).click();
    await shows(tab.dialog, text);
    await tab.checkAccessibility();
    await tab.checkWidth();
    await tab.page.keyboard.press("Escape");
    await gone(tab.dialog);
  }
}

/** A local cluster has no WireGuard, so this draws a network with each kind of path in its place. */
async function checkDrawing(tab) {
  await tab.go("network", "No node uses WireGuard");
  const strokes = await tab.main.evaluate(async (main) => {
    const modules = await Promise.all(["/vendor/preact.mjs", "/views/network.js"].map((path) => import(path)));
    const [{ h, render }, { Hosts }] = modules;
    const states = ["direct", "plain", "relayed", "connecting", "unknown"];
    const hosts = ["hub", ...states].map((name) => ({ name, health: "healthy" }));
    const links = states.map((state) => ({ nodes: ["hub", state], state, mtu: 1420, rttMicros: 12300 }));
    const pairs = { total: links.length, page: 0, size: 50, items: links };
    render(h(Hosts, { hosts, links, pairs, findings: [] }), main.querySelector(".empty > div"));
    const styles = [...main.querySelectorAll(".map > svg .link")].map((it) => getComputedStyle(it));
    return styles.map((it) => it.strokeWidth + it.strokeDasharray);
  });
  assert.equal(new Set(strokes).size, 5);
  await shows(tab.main.getByRole("row"), "Relayed", "12.3 ms");
  await tab.checkAccessibility();
}

async function checkKeyboardAndAddresses(tab) {
  const { page } = tab;
  const search = async (shortcut, text) => {
    await page.keyboard.press(shortcut);
    await tab.dialog.waitFor();
    await page.keyboard.type(text);
  };
  await search("/", "stuck");
  await shows(tab.dialog.getByRole("option").nth(1), /^stuck-/);
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await tab.role("heading", /^stuck-/).waitFor();
  await search("Control+k", "svc\n");
  const filter = tab.role("searchbox", "Filter Services");
  await tab.role("link", "kubernetes").waitFor();
  await tab.role("combobox", /^Namespace/).selectOption("default");
  await filter.fill("storefront");

  await page.reload();
  await tab.role("link", NAME).waitFor();
  assert.equal(await tab.role("link", "kubernetes").count(), 0);
  assert.equal(await filter.inputValue(), "storefront");
  assert.equal(await tab.role("combobox", /^Namespace/).inputValue(), "default");
  await tab.role("link", NAME).press("Enter");
  await tab.role("heading", NAME).waitFor();
  await page.goBack();
  await filter.waitFor();
}

/** Whether the text is bright. */
const isDark = (tab) => tab.main.evaluate((main) => getComputedStyle(main).color.match(/\d+/)[0] > 128);

await scenario(async () => {
  await apply(deployment(NAME), service(NAME), deployment("stuck", { pod: { nodeSelector: { disk: "none" } } }));
  await orlop(`create ingress shop --rule shop.example.com/*=${NAME}:8080`);
  await rolledOut(NAME);
  await orlop(`rollout restart deployment ${NAME}`);
  await rolledOut(NAME);

  const tab = await openTab();
  const requests = [];
  tab.page.on("request", (request) => requests.push(request));
  await tab.page.goto((await startUi()).firstLine);
  await tab.role("navigation", "Views").waitFor();
  await checkViews(tab);
  const sizes = await Promise.all(requests.map((request) => request.sizes()));
  const bytes = sizes.reduce((sum, size) => sum + size.responseHeadersSize + size.responseBodySize, 0);
  assert.ok(20_000 < bytes && bytes <= 120_000, `${bytes} bytes were transferred`);
  await checkKeyboardAndAddresses(tab);

  assert.ok(!(await isDark(tab)));
  await tab.page.emulateMedia({ colorScheme: "dark" });
  assert.ok(await isDark(tab));
  await tab.page.setViewportSize({ width: 360, height: 740 });
  await checkViews(tab);

  await tab.role("button", "Switch between light and dark").click();
  await tab.page.reload();
  assert.ok(!(await isDark(tab)));
  await checkDrawing(tab);
});
