// Addresses of views: #/VIEW/ARGUMENT/...?namespace=NAME&filter=WORDS&page=NUMBER.

import { store } from "/html.js";

function parse() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  try {
    return { path: path.split("/").map(decodeURIComponent), query: Object.fromEntries(new URLSearchParams(query)) };
  } catch {
    return { path: ["invalid"], query: {} };
  }
}

export const route = store(parse());
addEventListener("hashchange", () => route.set(parse()));

/** Returns the address of a view. The selected namespace is kept. */
export function address(path, query = {}) {
  const all = { namespace: route.get().query.namespace, ...query };
  const search = String(new URLSearchParams(Object.entries(all).filter(([, value]) => value !== undefined)));
  return `#/${path.map(encodeURIComponent).join("/")}${search && `?${search}`}`;
}

/** Changes the address without an entry in the history. */
export function replaceAddress(hash) {
  history.replaceState(null, "", `/${hash}`);
  route.set(parse());
}

export const setQuery = (query) => replaceAddress(address(route.get().path, { ...route.get().query, ...query }));

const qualifiedKind = ({ group, kind }) => (group ? `${kind}.${group}` : kind);
export const listAddress = (id) => address(["resources", qualifiedKind(id)]);
const objectPath = (id) => ["object", qualifiedKind(id), id.namespace || "-", id.name];
export const objectAddress = (id, ...tab) => address([...objectPath(id), ...tab]);
/** Returns the address of the logs of an App, of one `service` or one `build`. */
export const logsAddress = (id, query) => address([...objectPath(id), "logs"], query);

export function parseKind(text) {
  const [kind, ...group] = text.split(".");
  return { group: group.join("."), kind };
}

/** Returns the parameters of the list that the address selects. */
export function usePaging() {
  const { filter = "", page } = route.use().query;
  return { filter: filter.slice(0, 200), page: /^[1-9]\d{0,5}$/.test(page) ? page - 1 : 0 };
}
