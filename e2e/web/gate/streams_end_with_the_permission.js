// Logs, terminals and lists end with the RoleBinding, with the ServiceAccount, and with the login.
// $ orlop up

import assert from "node:assert/strict";
import { gone, logIn, scenario, shows } from "../browser.js";
import { apply, deployment, eventually, get, linkFor, orlop, rolledOut, settings, start } from "../cluster.js";

const WEB = "object/Deployment.apps/default/web";

async function createUser(name) {
  await orlop(`create serviceaccount ${name}`);
  await orlop(`create rolebinding ${name} --clusterrole edit --serviceaccount default:${name}`);
}

/**
 * Opens streams with the login of a tab, in a document without the code of the page, so that only the server can end
 * them. Returns a function that waits until all have a state.
 */
async function holdStreams(tab) {
  const object = { group: "", kind: "Pod", namespace: "default", name: (await get("pods")).items[0].metadata.name };
  const command = ["/tool", "echo", "ready", ",", "upper"];
  const params = { object, namespace: "default", kind: "Pod", container: "main", command };
  const names = ["logs", "terminal", "pods", "table", "object"];
  const page = await tab.page.context().newPage();
  await page.route("**/main.js", (route) => route.abort());
  await page.goto(tab.page.url());
  const open = ({ names, params }) => {
    window.states = names.map(() => "opening");
    const socket = new WebSocket(`wss://${location.host}/socket`, ["orlop", localStorage.getItem("token")]);
    socket.onopen = () => names.forEach((open, id) => socket.send(JSON.stringify({ id, open, params })));
    socket.onclose = () => states.fill("disconnected");
    socket.onmessage = (event) => {
      const { id, data } = JSON.parse(event.data);
      if (id !== undefined) states[id] = data ? "running" : "ended";
    };
  };
  await page.evaluate(open, { names, params });
  const allAre = (state) =>
    eventually(async () =>
      assert.deepEqual(
        await page.evaluate("states"),
        names.map(() => state),
      ),
    );
  await allAre("running");
  return allAre;
}

async function loseRoleBinding() {
  await createUser("ada");
  const open = async () => logIn(await linkFor("ada"));
  const [logs, terminal, list] = [await open(), await open(), await open()];
  await logs.visit(`${WEB}/logs`, "listens on 8080");
  await shows((await terminal.startTerminal(WEB, "/tool echo ready , upper")).screen, "ready");
  await list.visit("resources/Pod", "web-");
  const allAre = await holdStreams(list);

  await orlop("delete rolebinding ada");
  await allAre("ended");
  await shows(logs.main, "Ended");
  await gone(logs.main.getByText("listens on 8080"));
  await shows(terminal.role("status"), /The terminal has ended.*permission/);
  await gone(list.role("link", /^web-/));
  await logs.checkAccessibility();
  for (const { page } of [logs, terminal, list]) await page.context().close();
}

async function loseLogin(name, end) {
  await createUser(name);
  const before = Date.now();
  const { stdout, stderr } = await orlop(`${settings.commands.link} ${name}`);
  const issued = Date.parse(stderr.match(/ends at (\S+Z)/)[1]) - 30 * 60_000;
  assert.ok(before - 2000 <= issued && issued <= Date.now() + 2000, `--duration has no effect: ${stderr}`);
  const tab = await logIn(stdout.trim());
  await tab.go(`${WEB}/logs`, "listens on 8080");
  const allAre = await holdStreams(tab);

  await end(tab);
  await allAre("disconnected");
  await shows(tab.main, "Log in to Orlop");
  await gone(tab.page.getByText("listens on 8080"));
}

await scenario(async () => {
  await apply(deployment("web"));
  await rolledOut("web");
  await start(settings.commands.team);
  await loseRoleBinding();
  await loseLogin("bob", () => orlop("delete serviceaccount bob"));
  await loseLogin("eve", (tab) => tab.role("button", "Log out").click());
});
