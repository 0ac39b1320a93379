// Markup, `javascript:` links and escape sequences are shown as text, wherever the cluster has them.
// $ orlop up

import assert from "node:assert/strict";
import { logIn, scenario, shows } from "../browser.js";
import { TIMEOUT, apply, deployment, get, orlop, rolledOut } from "../cluster.js";

const MARKUP = `"'><img data-injected src=x onerror=alert(1)><a data-injected href=javascript:alert(2)>`;
const LINK = "javascript:alert(3)";
/** Sets the title, writes to the clipboard, and reverses the following text. */
const ESCAPES = "\x1b]0;injected\x07\x1b]52;c;aW5qZWN0ZWQ=\x07\u202e";
const hyperlink = (url, text) => `\x1b]8;;${url}\x07${text}\x1b]8;;\x07`;
const hostile = (place) => `${place} ${MARKUP} ${hyperlink(LINK, "link")}${ESCAPES}`;

const WEB = "object/Deployment.apps/default/web";
const ROLE = `${hostile("name")}?a#b`;

async function createObjects() {
  const web = deployment("web", { container: { args: ["echo", hostile("log"), ",", "serve"] } });
  web.metadata.annotations = { url: LINK, "kubernetes.io/change-cause": hostile("annotation") };
  const version = {
    name: "v1",
    served: true,
    storage: true,
    schema: { openAPIV3Schema: { type: "object", "x-kubernetes-preserve-unknown-fields": true } },
    additionalPrinterColumns: [{ name: hostile("column"), type: "string", jsonPath: ".spec.text" }],
  };
  await apply(
    web,
    deployment("broken", { container: { command: [hostile("command")] } }),
    { apiVersion: "rbac.authorization.k8s.io/v1", kind: "Role", metadata: { name: ROLE } },
    {
      apiVersion: "apiextensions.k8s.io/v1",
      kind: "CustomResourceDefinition",
      metadata: { name: "widgets.example.com" },
      spec: {
        group: "example.com",
        scope: "Namespaced",
        names: { kind: "Widget", plural: "widgets" },
        versions: [version],
      },
    },
  );
  await orlop(`wait crd widgets.example.com --for condition=Established --timeout ${TIMEOUT / 1000}s`);
  // Without a schema, a condition can be anything, such as an element of Preact.
  const element = { type: "img", props: { "data-injected": "" }, constructor: null };
  const conditions = [
    { type: "Ready", status: "False", reason: LINK, message: hostile("condition") },
    { type: element, message: element },
    7,
  ];
  await apply(
    {
      apiVersion: "example.com/v1",
      kind: "Widget",
      metadata: { name: "one" },
      spec: { text: hostile("cell") },
      status: { conditions },
    },
    {
      apiVersion: "v1",
      kind: "Event",
      metadata: { name: "hostile" },
      involvedObject: { apiVersion: "apps/v1", kind: "Deployment", namespace: "default", name: "web" },
      type: "Warning",
      reason: LINK,
      message: hostile("event"),
    },
  );
  await rolledOut("web");
}

/** Checks that the document has no injected element, no link that leaves the page, and no control character. */
async function checkInert({ page }) {
  assert.equal(await page.locator('[data-injected], a:not([href^="#/"])').count(), 0, page.url());
  assert.doesNotMatch(await page.locator("body").textContent(), /[\x07\x1b\u202e]/);
  assert.doesNotMatch(await page.title(), /[\x07\x1b\u202e]/);
}

async function checkTerminal(tab) {
  const links = hyperlink("http://attacker.test/", "first-link") + "\r\n" + hyperlink(LINK, "second-link");
  await orlop(`exec deployment/web -- /tool write /tmp/text ${links}\r\n${MARKUP}${ESCAPES}\r\nend`);
  await tab.page.evaluate(() => navigator.clipboard.writeText("unchanged"));
  const { frame, screen } = await tab.startTerminal(WEB, "/tool cat /tmp/text");
  await shows(screen, MARKUP, "end");
  for (const text of ["first-link", "second-link"]) {
    const { x, y } = await screen.getByText(text).boundingBox();
    await tab.page.mouse.move(x + 20, y + 5, { steps: 3 });
    await tab.page.mouse.click(x + 20, y + 5);
  }
  assert.equal(await frame.locator("[data-injected], a").count(), 0);
  assert.doesNotMatch(await tab.page.title(), /injected/);
  assert.equal(await tab.page.evaluate(() => navigator.clipboard.readText()), "unchanged");
}

await scenario(async () => {
  await createObjects();
  const tab = await logIn();
  await tab.page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  const views = [
    [WEB, `annotation ${MARKUP}`, `url: ${LINK}`],
    [`${WEB}/revisions`, `annotation ${MARKUP}`],
    [`${WEB}/events`, `event ${MARKUP}`],
    [`${WEB}/logs?filter=img`, `log ${MARKUP}`],
    [`${WEB}/yaml`, "<img data-injected"],
    ["resources/Widget.example.com", `column ${MARKUP}`, `cell ${MARKUP}`],
    ["object/Widget.example.com/default/one", `condition ${MARKUP}`, '"type":"img"'],
    ["", /command .{2,8}<img data-injected/],
    [`applications?filter=${encodeURIComponent(hostile("address"))}`, `address ${MARKUP}`],
    ["resources/Role.rbac.authorization.k8s.io", `name ${MARKUP}`],
  ];
  for (const [path, ...texts] of views) {
    await tab.visit(path, ...texts);
    await checkInert(tab);
  }

  // The name also survives the way through an address to the API server.
  await tab.role("link", /data-injected/).click();
  await tab.role("button", "Delete").click();
  await shows(tab.dialog, `name ${MARKUP}`, "orlop delete");
  await tab.dialog.getByRole("button", { name: "Copy" }).click();
  await tab.role("button", "Copied").waitFor();
  assert.match(await tab.page.evaluate(() => navigator.clipboard.readText()), /^orlop delete [^\x07\x1b]+$/);
  await tab.checkAccessibility();
  await checkInert(tab);
  await tab.closeDialog("Delete");
  assert.deepEqual((await get("roles")).items, []);

  await checkTerminal(tab);
});
