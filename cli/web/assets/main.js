// Start of the page, its navigation, and the registration of its views.

import { render } from "preact";
import { ActionDialog, startAction } from "/components/actions.js";
import { Empty, Icon, Mark, Note } from "/components/basics.js";
import { Search, searchIsOpen } from "/components/search.js";
import { connect, connection, useNamespace, useStream } from "/connection.js";
import { html, useEffect, useErrorBoundary, useRef, visible } from "/html.js";
import { finishLogin, logOut } from "/login.js";
import { address, route } from "/route.js";
import { Alerts } from "/views/alerts.js";
import { Applications } from "/views/applications.js";
import { Builds, Images } from "/views/images.js";
import { Login } from "/views/login.js";
import { Network } from "/views/network.js";
import { Nodes } from "/views/nodes.js";
import { ObjectView } from "/views/object.js";
import { Overview } from "/views/overview.js";
import { Resources } from "/views/resources.js";

/** Views by the first segment of their address. Those with a title are in the navigation, if the user may list `kind`. */
const VIEWS = [
  { name: "", title: "Overview", icon: "pulse", View: Overview },
  { name: "applications", title: "Applications", icon: "diagram", View: Applications },
  { name: "nodes", title: "Nodes", icon: "server", View: Nodes, kind: "Node" },
  { name: "network", title: "Network", icon: "network", View: Network, kind: "Node" },
  { name: "alerts", title: "Alerts", icon: "warning", View: Alerts, kind: "Node" },
  { name: "images", title: "Images", icon: "layers", View: Images, kind: "Image" },
  { name: "builds", title: "Builds", icon: "prompt", View: Builds, kind: "Build" },
  { name: "resources", title: "Resources", icon: "list", View: Resources },
  { name: "object", View: ObjectView },
];

function Page({ loginError }) {
  const { login, hello, outage } = connection.use();
  if (login && !login.valid)
    return html`<${Login} login=${login} error=${hello ? "your login has ended" : loginError} />`;
  if (hello) return html`<${Layout} loginError=${loginError} />`;
  return (
    outage &&
    html`
      <main class="login">
        <${Note} health="problem">Cannot connect. Is orlop ui running, and does its proxy allow WebSockets?<//>
      </main>
    `
  );
}

function Layout({ loginError }) {
  const { hello, outage, since } = connection.use();
  const { path } = route.use();
  const namespace = useNamespace();
  const state = useStream("state", { namespace }).data;
  const kinds = useStream("kinds", { namespace });
  const views = VIEWS.filter(
    ({ title, kind }) => title && (!kind || !kinds.data || kinds.data.kinds.some((it) => it.kind === kind)),
  );
  // The tab of an object is not part of the key.
  const viewKey = path.slice(0, 4).join("/");
  const main = useRef();
  useEffect(() => {
    document.title = `${visible(path[3] ?? path[1]) ?? VIEWS.find((it) => it.name === path[0])?.title ?? "Not found"} · Orlop`;
    scrollTo(0, 0);
    if (!main.current.contains(document.activeElement)) main.current.focus({ preventScroll: true });
  }, [viewKey]);
  return html`
    <div class="layout">
      <${Sidebar} views=${views} state=${state} mayApply=${kinds.data?.mayApply} />
      <main ref=${main} tabindex="-1">
        ${outage && html`
          <p class="outage" role="alert">
            <strong>Not up to date since ${since.toLocaleTimeString()}.</strong> ${outage} Reconnecting…
          </p>
        `}
        <div class="content ${outage ? "stale" : ""}">
          ${loginError && html`<${Note} health="warning">You are still logged in as ${hello.user}: ${loginError}.<//>`}
          <${CurrentView} key=${viewKey} path=${path} kinds=${kinds} />
        </div>
      </main>
    </div>
    <${Search} views=${views} kinds=${kinds.data?.kinds ?? []} />
    <${ActionDialog} />
  `;
}

function CurrentView({ path: [name, ...path], kinds }) {
  const [error] = useErrorBoundary(console.error);
  const view = VIEWS.find((it) => it.name === name);
  if (error) return html`<${Note} health="problem">This view has failed: ${error.message}. Reload the page.<//>`;
  if (!view) return html`<${Empty} title="There is no such page">Press / to search.<//>`;
  return html`<${view.View} path=${path} kinds=${kinds} />`;
}

function Sidebar({ views, state, mayApply }) {
  const { hello, outage } = connection.use();
  const { path } = route.use();
  const namespace = useNamespace();
  return html`
    <header class="sidebar">
      <div class="brand">
        <img src="/icon.svg" alt="" width="28" height="28" />
        <div><strong>Orlop</strong><small class="cut">${new URL(hello.server).host}</small></div>
      </div>
      <button class="search-button" onClick=${() => searchIsOpen.set(true)}>
        <${Icon} name="search" />Search<kbd>/</kbd>
      </button>
      <nav aria-label="Views">
        ${views.map(({ name, title, icon }) => html`
          <a key=${name} href=${address([name])} aria-current=${name === path[0] ? "page" : undefined}>
            <${Icon} name=${icon} />
            ${title}
            ${name === "" && html`<${Mark} health=${(!outage && state?.health) || "unknown"} />`}
          </a>
        `)}
      </nav>
      <${NamespacePicker} />
      ${mayApply && html`
        <button disabled=${!!outage} onClick=${() => startAction("apply", { namespace })}>
          <${Icon} name="plus" />Apply YAML
        </button>
      `}
      <div class="account">
        <span class="cut muted" title=${hello.user}>${hello.user.replace("system:serviceaccount:", "")}</span>
        <button
          class="quiet"
          aria-label="Switch between light and dark"
          title="Light or dark"
          onClick=${toggleTheme}
        >
          <${Icon} name="theme" />
        </button>
        <button class="quiet" aria-label="Log out" title="Log out" onClick=${logOut}><${Icon} name="exit" /></button>
      </div>
    </header>
  `;
}

function NamespacePicker() {
  const namespace = useNamespace();
  const { data, error } = useStream("namespaces", {});
  const select = (event) => {
    const { path } = route.get();
    location.hash = address(path[0] === "object" ? ["applications"] : path, { namespace: event.target.value.trim() });
  };
  const names = [...new Set(["", ...(data ?? []), namespace])];
  // A user who may not list namespaces can still know their names.
  return html`
    <label class="namespace">
      <small>Namespace</small>
      ${error ? html`
        <input key=${namespace} defaultValue=${namespace} placeholder="All namespaces" onChange=${select} />
      ` : html`
        <select value=${namespace} onChange=${select}>
          ${names.map((name) => html`<option key=${name} value=${name}>${name || "All namespaces"}</option>`)}
        </select>
      `}
    </label>
  `;
}

const applyTheme = () => (document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "");

/** Switches to the other theme. If that is the one of the system, the page follows the system again. */
function toggleTheme() {
  const [system, other] = matchMedia("(prefers-color-scheme: dark)").matches ? ["dark", "light"] : ["light", "dark"];
  localStorage.setItem("theme", (localStorage.getItem("theme") || system) === system ? other : "");
  applyTheme();
}

applyTheme();
const loginError = await finishLogin().catch((error) => error.message);
render(html`<${Page} loginError=${loginError} />`, document.getElementById("page"));
connect();
