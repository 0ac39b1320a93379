// Only the browser that has opened the link of `orlop ui` gets anything, and only at the origin of that link.
// $ orlop up --runtime hollow

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import http from "node:http";
import { logIn, openTab, scenario, shows } from "../browser.js";
import { eventually, start, startUi } from "../cluster.js";

const ORIGIN = "http://127.0.0.1:8001";

/** Returns the status of the response to a WebSocket handshake. */
function handshake(token, otherHeaders, url = ORIGIN) {
  const headers = {
    connection: "Upgrade",
    upgrade: "websocket",
    "sec-websocket-version": "13",
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
    "sec-websocket-protocol": `orlop, ${token}`,
    ...otherHeaders,
  };
  return new Promise((resolve, reject) => {
    const done = (response) => resolve(response.destroy().statusCode);
    http.get(`${url}/socket`, { headers }, done).on("upgrade", done).on("error", reject);
  });
}

/** Runs in a page, and returns what that page can use with a valid token. */
async function attack({ origin, token }) {
  const succeeds = (promise) =>
    promise.then(
      () => true,
      () => false,
    );
  const socket = new WebSocket(`${origin.replace("http", "ws")}/socket`, ["orlop", token]);
  return {
    socket: await succeeds(new Promise((onmessage, onerror) => Object.assign(socket, { onmessage, onerror }))),
    login: await succeeds(fetch(`${origin}/login/state`, { method: "POST", body: JSON.stringify({ token }) })),
    file: await succeeds(fetch(`${origin}/main.js`, { mode: "no-cors" })),
    storage: localStorage.length > 0,
  };
}

async function checkOtherPages(tab, token) {
  const all = (value) => ({ socket: value, login: value, file: value, storage: value });
  const target = { origin: ORIGIN, token };
  assert.deepEqual(await tab.page.evaluate(attack, target), all(true));

  const html = `<!doctype html><iframe src="${ORIGIN}/"></iframe><iframe src="${ORIGIN}/terminal.html"></iframe>`;
  await once(http.createServer((_, response) => response.end(html)).listen(8009, "127.0.0.1"), "listening");
  const page = await tab.page.context().newPage();
  for (const other of ["http://127.0.0.1:8009", "http://attacker.test:8009"]) {
    await page.goto(other);
    assert.deepEqual(await page.evaluate(attack, target), all(false), other);
    const frames = page.mainFrame().childFrames();
    const protocols = await Promise.all(frames.map((frame) => frame.evaluate(() => location.protocol)));
    assert.deepEqual(protocols, ["chrome-error:", "chrome-error:"]);
    // A request has an effect even if its response cannot be read.
    const logOut = { method: "POST", mode: "no-cors", body: JSON.stringify({ token }) };
    await page.evaluate(([url, options]) => fetch(url, options).catch(() => {}), [`${ORIGIN}/login/end`, logOut]);
  }
  assert.equal((await page.goto("http://rebound.test:8001/")).status(), 403);
  await page.close();
}

async function checkHandshakes(token, unusedCode) {
  const own = { origin: ORIGIN };
  assert.equal(await handshake(token, own), 101);
  for (const wrong of ["", token.slice(1), unusedCode]) assert.equal(await handshake(wrong, own), 403);
  const host = "rebound.test:8001";
  for (const headers of [{}, { origin: "null" }, { ...own, host }, { host, origin: `http://${host}` }]) {
    assert.equal(await handshake(token, headers), 403, JSON.stringify(headers));
  }
  await assert.rejects(handshake(token, own, "http://127.0.0.2:8001"), /ECONNREFUSED/);
}

async function checkWithoutLogin(usedLink) {
  const tab = await openTab(ORIGIN);
  await shows(tab.main, "Log in to Orlop");
  tab.expectedErrors.push(/403.*\/login\/code/);
  await tab.page.goto(usedLink);
  await shows(tab.role("alert"), "has been used already");
  await tab.checkAccessibility();
  assert.deepEqual(tab.frames, []);
}

await scenario(async () => {
  writeFileSync("xdg-open", '#!/bin/sh\necho "$1" >> "$HOME/opened"\n', { mode: 0o755 });
  process.env.PATH = `${process.cwd()}:${process.env.PATH}`;
  const ui = await startUi();
  const tab = await logIn(ui.firstLine);
  await tab.visit("", "node-1");
  assert.equal(tab.page.url(), `${ORIGIN}/#/`);
  assert.deepEqual(await tab.page.context().cookies(), []);

  const token = await tab.page.evaluate(() => localStorage.getItem("token"));
  const proxied = await fetch(`${ORIGIN}/api/v1/namespaces`, { headers: { authorization: `Bearer ${token}` } });
  assert.equal(proxied.status, 404);
  await checkOtherPages(tab, token);
  await checkHandshakes(token, (await ui.link()).split("#code=")[1]);
  await checkWithoutLogin(ui.firstLine);

  await tab.role("button", "Log out").click();
  await shows(tab.main, "Log in to Orlop");
  assert.equal(await handshake(token, { origin: ORIGIN }), 403);

  // Only the command without --no-browser passes its link to a browser.
  const { firstLine } = await start("ui");
  await eventually(() => assert.equal(readFileSync("opened", "utf8"), `${firstLine}\n`));
});
