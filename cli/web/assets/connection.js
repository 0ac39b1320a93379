// The WebSocket of this tab and its streams. src/connection.rs describes the messages.

import { store, useLayoutEffect, useState } from "/html.js";
import { loginState, token } from "/login.js";
import { route } from "/route.js";

/** Milliseconds without a message after which the connection counts as lost. */
const SILENCE = 6000;
const RETRY_DELAY = 1000;
/** Milliseconds for which a new filter waits for the next key. */
const TYPING_PAUSE = 100;
/** Milliseconds after which a hidden tab stops asking. */
const IDLE_DELAY = 60_000;

/**
 * State of the connection: `login` from `loginState()`, `hello` of the server, the reason of an `outage` and its start
 * `since`, `epoch`, which counts the sockets, and whether the tab `isIdle`.
 */
export const connection = store({ epoch: 0 });
/** Time of the API server in milliseconds. The clock of this computer may be wrong. */
export const clock = store(Date.now());

const streams = new Map();
let socket, lastMessage, idleTimer;
let lastId = 0;

const update = (fields) => connection.set({ ...connection.get(), ...fields });
const send = (message) => socket?.readyState === WebSocket.OPEN && socket.send(JSON.stringify(message));

function setOutage(outage) {
  const current = connection.get();
  if (outage !== current.outage)
    update({ outage, since: current.outage ? current.since : new Date(lastMessage ?? Date.now()) });
}

export async function connect() {
  const login = await loginState().catch(disconnect);
  if (!login) return;
  update({ login });
  if (!login.valid) return;
  lastMessage = Date.now();
  socket = new WebSocket(`${location.origin.replace("http", "ws")}/socket`, ["orlop", token()]);
  socket.onmessage = (event) => receive(JSON.parse(event.data));
  socket.onclose = disconnect;
}

function disconnect() {
  if (socket) Object.assign(socket, { onmessage: null, onclose: null }).close();
  socket = undefined;
  setTimeout(connect, connection.get().outage ? RETRY_DELAY : 0);
  setOutage("The connection to orlop ui is lost.");
  for (const handle of streams.values()) handle({ error: "the connection was lost", isLost: true });
  streams.clear();
}

function receive(message) {
  lastMessage = Date.now();
  const { id, hello, heartbeat } = message;
  if (hello) return update({ hello, epoch: connection.get().epoch + 1 });
  if (heartbeat?.now) clock.set(Date.parse(heartbeat.now));
  if (heartbeat) return setOutage(heartbeat.outage);
  streams.get(id)?.(message);
  if (!("data" in message)) streams.delete(id);
}

const checkSilence = () => socket && Date.now() - lastMessage > SILENCE && disconnect();
setInterval(checkSilence, 500);
document.addEventListener("visibilitychange", () => {
  checkSilence();
  clearTimeout(idleTimer);
  if (document.hidden) idleTimer = setTimeout(() => update({ isIdle: true }), IDLE_DELAY);
  else update({ isIdle: false });
});

/** Opens a stream, and calls `handle` with each of its messages. */
export function openStream(name, params, handle) {
  const id = ++lastId;
  if (socket?.readyState === WebSocket.OPEN) streams.set(id, handle);
  else handle({ error: "there is no connection", isLost: true });
  send({ id, open: name, params });
  return { send: (input) => send({ id, input }), close: () => streams.delete(id) && send({ id }) };
}

/**
 * Returns the current `data` of a stream, or its `error` and HTTP `code`; nothing while it is loading or has no `params`.
 * A failed stream is opened again. While another page of a list is loading, the last one remains with `isReplaced`.
 */
export function useStream(name, wanted) {
  const { epoch, isIdle } = connection.use();
  const params = !isIdle && wanted;
  const key = JSON.stringify([name, epoch, params]);
  const subject = JSON.stringify([name, epoch, params && { ...params, filter: "", page: 0 }]);
  const [state, setState] = useState({});
  useLayoutEffect(() => {
    if (!params) return setState({});
    let stream, timer;
    const handle = ({ data, error, code, isLost }) => {
      // Without a connection, the whole page is marked as out of date.
      if (isLost) return;
      setState({ key, subject, data, error, code });
      if (error) timer = setTimeout(open, code === 403 ? 5 * RETRY_DELAY : RETRY_DELAY);
    };
    const open = () => (stream = openStream(name, params, handle));
    if (state.subject === subject) timer = setTimeout(open, TYPING_PAUSE);
    else open();
    return () => {
      clearTimeout(timer);
      stream?.close();
    };
  }, [key]);
  return state.subject === subject ? { ...state, isReplaced: state.key !== key } : {};
}

/** Returns the selected namespace; empty for all. With an object, returns one whose lists contain that object. */
export function useNamespace(object) {
  const initial = connection.use().hello.namespace;
  const selected = route.use().query.namespace ?? initial;
  return selected && object ? object.namespace : selected;
}
