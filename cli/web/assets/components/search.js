// Search for views, kinds and objects, which / and Ctrl+K open.

import { Dialog, Icon, Mark } from "/components/basics.js";
import { connection, useNamespace, useStream } from "/connection.js";
import { pluralKind } from "/format.js";
import { html, store, useEffect, useState } from "/html.js";
import { address, listAddress, objectAddress } from "/route.js";

const NOT_FOUND = "Nothing was found. For other objects, search for their kind, such as configmaps.";

export const searchIsOpen = store(false);

addEventListener("keydown", (event) => {
  const isSlash = event.key === "/" && !event.target.matches("input, textarea, select");
  if (!(isSlash || (event.key === "k" && (event.ctrlKey || event.metaKey))) || document.querySelector("dialog")) return;
  event.preventDefault();
  searchIsOpen.set(true);
});

export const Search = (props) => searchIsOpen.use() && html`<${OpenSearch} ...${props} />`;

function useResults(filter, views, kinds) {
  const namespace = useNamespace();
  const { outage } = connection.use();
  const { data, error, isReplaced } = useStream("search", filter && { namespace, filter });
  const matchingViews = views.filter(({ title }) => title.toLowerCase().startsWith(filter));
  const matchingKinds = kinds.filter(
    (it) => filter && (it.plural.startsWith(filter) || it.shortNames.includes(filter)),
  );
  const results = [
    ...matchingViews.map(({ name, title, icon }) => ({ text: title, icon, href: address([name]) })),
    ...matchingKinds
      .slice(0, 3)
      .map((it) => ({ text: pluralKind(it), note: it.group, icon: "list", href: listAddress(it) })),
    ...(data?.items ?? []).map(({ id, health }) => ({
      text: id.name,
      note: id.namespace ? `${id.kind} in ${id.namespace}` : id.kind,
      health: outage ? "unknown" : health,
      href: objectAddress(id),
    })),
  ];
  return { results, failure: error ?? outage, isComplete: !filter || !!error || !!outage || (!!data && !isReplaced) };
}

function OpenSearch({ views, kinds }) {
  const [{ text, position = 0, isChosen }, setState] = useState({ text: "" });
  const { results, failure, isComplete } = useResults(text.trim().toLowerCase(), views, kinds);
  const selected = Math.min(position, results.length - 1);
  const close = () => searchIsOpen.set(false);
  const open = ({ href }) => {
    close();
    location.hash = href;
  };
  // Enter can be faster than the results.
  useEffect(() => {
    if (isChosen && isComplete && results[selected]) open(results[selected]);
  }, [isChosen, isComplete]);
  const onKeyDown = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1, Enter: 0 }[event.key];
    if (step === undefined || event.isComposing) return;
    event.preventDefault();
    setState({ text, position: Math.max(0, selected + step), isChosen: step === 0 });
  };
  const option = (result, index) => html`
    <li
      id="result-${index}"
      role="option"
      class="row"
      aria-selected=${index === selected}
      onClick=${() => open(result)}
    >
      ${result.health ? html`<${Mark} health=${result.health} />` : html`<${Icon} name=${result.icon} />`}
      <span class="cut">${result.text}</span>
      <small>${result.note}</small>
    </li>
  `;
  return html`
    <${Dialog}
      class="search"
      aria-label="Search"
      onClose=${close}
      onClick=${(event) => event.target === event.currentTarget && close()}
    >
      <input
        role="combobox"
        aria-label="Search"
        aria-controls="results"
        aria-expanded=${selected >= 0}
        aria-activedescendant=${selected >= 0 ? `result-${selected}` : undefined}
        placeholder="Search applications, pods, nodes and kinds"
        autocapitalize="off"
        maxlength="200"
        value=${text}
        onInput=${(event) => setState({ text: event.target.value })}
        onKeyDown=${onKeyDown}
      />
      <ul id="results" role="listbox" aria-label="Results" hidden=${selected < 0}>${results.map(option)}</ul>
      ${selected < 0 && html`<p class="muted" role="status">${failure ?? (isComplete ? NOT_FOUND : "Searching…")}</p>`}
    <//>
  `;
}
