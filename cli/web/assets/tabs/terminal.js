// Tab with a terminal in a container. It starts only on request, never from an address.

import { Empty, Gaps, Note } from "/components/basics.js";
import { openStream, useNamespace, useStream } from "/connection.js";
import { html, useLayoutEffect, useRef, useState } from "/html.js";

const SHELL = ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh"];
const DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container";

export function Terminal({ id, offered }) {
  const namespace = useNamespace(id);
  const list = useStream("pods", id.kind !== "Pod" && { namespace, object: id });
  const pods =
    id.kind === "Pod"
      ? [id]
      : (list.data?.items ?? [])
          .filter((it) => !it.isTerminal)
          .sort((a, b) => (b.health === "healthy") - (a.health === "healthy"))
          .map((it) => it.id);
  const [form, setForm] = useState({ command: "" });
  const [session, setSession] = useState();
  const pod = pods.find(({ name }) => name === form.pod) ?? pods[0];
  const { metadata, status } = useStream("object", pod && { object: pod }).data?.object ?? {};
  const statuses = ["container", "initContainer", "ephemeralContainer"].flatMap(
    (list) => status?.[`${list}Statuses`] ?? [],
  );
  const containers = statuses.filter((it) => it.state?.running).map((it) => it.name);
  const container = [form.container, metadata?.annotations?.[DEFAULT_CONTAINER], containers[0]].find((it) =>
    containers.includes(it),
  );
  const field = (name) => (event) => setForm({ ...form, [name]: event.target.value });
  const options = (names) => names.map((name) => html`<option key=${name}>${name}</option>`);
  const start = (event) => {
    event.preventDefault();
    const words = form.command.match(/"[^"]*"|'[^']*'|\S+/g)?.map((word) => word.replace(/^(["'])(.*)\1$/, "$2"));
    setSession({ key: event.timeStamp, params: { object: pod, container, command: words ?? SHELL } });
  };
  const isStopped = !container && (status || (list.data && !pod));
  return html`
    <section aria-label="Terminal">
      <form class="row wrap" onSubmit=${start}>
        <select aria-label="Pod" value=${pod?.name} onChange=${field("pod")}>
          ${options(pods.map((it) => it.name))}
        </select>
        <select aria-label="Container" value=${container} onChange=${field("container")}>
          ${options(containers)}
        </select>
        <input
          aria-label="Command"
          placeholder="Command (default: a shell)"
          autocapitalize="off"
          value=${form.command}
          onInput=${field("command")}
        />
        <button class="primary" disabled=${!container || !offered.includes("terminal")}>Start</button>
      </form>
      <${Gaps} gaps=${list.error && [list.error]} />
      ${session ? html`<${Screen} key=${session.key} params=${session.params} />` : html`
        <${Empty} title=${isStopped ? "No container is running" : "Run a shell in a container"}>
          If the image has no shell or keeps crashing, use <code>orlop debug</code>.
        <//>
      `}
    </section>
  `;
}

function Screen({ params }) {
  const frame = useRef();
  const [last, setLast] = useState();
  useLayoutEffect(() => {
    const terminal = frame.current.contentWindow;
    let stream;
    const handle = (message) => (message.data ? terminal.postMessage(message.data, location.origin) : setLast(message));
    const forward = ({ source, origin, data }) => {
      if (source !== terminal || origin !== location.origin) return;
      // The first message is the size, and shows that the terminal can take output.
      stream ??= openStream("terminal", params, handle);
      stream.send(data);
    };
    addEventListener("message", forward);
    return () => {
      removeEventListener("message", forward);
      stream?.close();
    };
  }, []);
  return html`
    <div role="status">
      ${last ? html`
        <${Note} health=${last.error ? "warning" : "healthy"}>
          The terminal has ended${last.error ? `: ${last.error}` : "."}
        <//>
      ` : html`<small>In ${params.object.name}/${params.container}. Shift+Tab leaves the terminal.</small>`}
    </div>
    <iframe class="terminal" title="Terminal" src="/terminal.html" ref=${frame} />
  `;
}
