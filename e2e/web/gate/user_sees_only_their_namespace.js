// On a team's page, a viewer of one namespace gets nothing of another, while an administrator is looking at it.
// $ orlop up

import assert from "node:assert/strict";
import { logIn, scenario, shows } from "../browser.js";
import { apply, deployment, eventually, get, linkFor, orlop, rolledOut, settings, start } from "../cluster.js";

/** Word that is only in the other namespace. No request has it, because an error may repeat the request. */
const PRIVATE = "confidential";
const WEB = "object/Deployment.apps/shop/web";

async function createObjects() {
  for (const name of ["shop", "bank", PRIVATE]) await orlop(`create namespace ${name}`);
  const ledger = deployment("ledger", { namespace: "bank", container: { args: ["echo", PRIVATE, ",", "serve"] } });
  ledger.metadata.annotations = { "kubernetes.io/change-cause": PRIVATE };
  await apply(
    deployment("web", { namespace: "shop" }),
    ledger,
    deployment(`${PRIVATE}-running`, { namespace: "bank" }),
    deployment(`${PRIVATE}-stuck`, { namespace: "bank", pod: { nodeSelector: { disk: "none" } } }),
    deployment("stuck", { namespace: "shop", pod: { nodeSelector: { "kubernetes.io/os": "linus" } } }),
  );
  await orlop(`create secret generic vault -n bank --from-literal key=${PRIVATE}`);
  await orlop("create serviceaccount viewer -n shop");
  await orlop("create rolebinding viewer -n shop --clusterrole view --serviceaccount shop:viewer");
  await orlop("create serviceaccount admin");
  await orlop("create clusterrolebinding page --clusterrole cluster-admin --serviceaccount default:admin");
  await rolledOut("web -n shop");
  await rolledOut("ledger -n bank");
}

async function checkOffers(admin, viewer) {
  const offers = (tab) => [
    ...["Scale", "Restart", "Edit", "Delete", "Apply YAML"].map((name) => tab.role("button", name)),
    ...["Terminal", "Nodes"].map((name) => tab.role("link", name)),
  ];
  await admin.go(WEB);
  for (const offer of offers(admin)) await offer.waitFor();
  await viewer.visit(WEB, "Logs", "Conditions");
  for (const offer of offers(viewer)) assert.equal(await offer.count(), 0, String(offer));

  for (const tab of [admin, viewer]) await tab.go("object/Deployment.apps/shop/stuck", "because");
  await admin
    .role("button", /Review fix/)
    .first()
    .waitFor();
  assert.equal(await viewer.role("button", /Review fix/).count(), 0);
}

async function checkLists(admin, viewer) {
  for (const name of ["overview", "applications", "pods", "nodes", "search", "table", "namespaces", "nodeFailure"]) {
    for (const namespace of ["", "bank"]) {
      const params = { namespace, group: "apps", kind: "Deployment", name: "node-1" };
      const read = async (tab) => JSON.stringify(await tab.firstMessage(name, params));
      await eventually(async () => assert.ok((await read(admin)).includes(PRIVATE), name));
      assert.doesNotMatch(await read(viewer), new RegExp(PRIVATE));
    }
  }
}

async function checkObjects(admin, viewer) {
  const object = { group: "apps", kind: "Deployment", namespace: "bank", name: "ledger" };
  const terminal = async (namespace, app) => {
    const { name } = (await get(`pods -n ${namespace} -l app=${app}`)).items[0].metadata;
    return { object: { group: "", kind: "Pod", namespace, name }, container: "main", command: ["/tool", "echo", "a"] };
  };
  const streams = [
    ...["object", "offers", "why", "events", "revisions", "logs"].map((name) => [name, { object }]),
    ["history", { object, seconds: 600 }],
    ["traffic", { namespace: "bank" }],
    ["secretValue", { object: { group: "", kind: "Secret", namespace: "bank", name: "vault" }, key: "key" }],
    ["terminal", await terminal("bank", "ledger")],
    ["terminal", await terminal("shop", "web")],
    ["action", { name: "delete", object }],
    ["action", { name: "restart", object: { ...object, namespace: "shop", name: "web" } }],
  ];
  for (const [name, params] of streams) {
    assert.equal((await admin.firstMessage(name, params)).error, undefined);
    const message = await viewer.firstMessage(name, params);
    assert.match(
      message.error ?? message.data.findings?.[0].reason ?? "",
      /forbidden/i,
      `${name}: ${JSON.stringify(message)}`,
    );
  }
}

await scenario(async () => {
  await createObjects();
  await start(settings.commands.team);
  const admin = await logIn(await linkFor("admin"));
  await shows(admin.main, PRIVATE);
  assert.ok(admin.frameWith(PRIVATE));

  const viewer = await logIn(await linkFor("viewer -n shop"));
  await viewer.visit("", "in shop", "deployment/stuck");
  await viewer.visit("applications", "web");
  await viewer.visit("resources", "Deployments");
  assert.equal(await viewer.role("link", "Secrets").count(), 0);
  await checkOffers(admin, viewer);
  assert.equal(viewer.frameWith("ledger"), undefined);

  await viewer.visit("resources/Pod?namespace=bank", /forbidden|permission|may not/i);
  await checkLists(admin, viewer);
  await checkObjects(admin, viewer);
  assert.equal(viewer.frameWith(PRIVATE), undefined);
});
