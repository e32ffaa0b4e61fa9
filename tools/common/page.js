/* The frame of a page: one selection, which lives in the fragment of the URL and drives all panes. */
"use strict";
const all = (what, within = document) => [...within.querySelectorAll(what)], by = (id) => document.getElementById(id);
const clamp = (value, low, high) => Math.min(Math.max(value, low), high);
const number = (count) => count.toLocaleString("en");
const clock = (ms) => new Date(ms).toJSON()?.replace("T", " ").slice(0, -1) ?? `${ms} ms`;

/* Strings become text nodes, never markup. */
function element(tag, children = [], properties = {}) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...[children].flat());
  return made;
}

const facts = (pairs) => element("dl", pairs.filter(([, value]) => value !== "" && value !== null)
  .flatMap(([name, value]) => [element("dt", name), element("dd", value)]));

/* --- the selection: item, range, zoom, group, topic, tab, find, and what a widget adds. All values are strings. --- */

let selection = {};
const panes = [];
const cards = all("[data-card]").map((button) => ({ button, item: button.dataset.item, ...JSON.parse(button.dataset.card) }));
const incidents = cards.filter((card) => card.button.matches(".card"));
const selectedCard = () => cards.find((card) => card.item === selection.item);
const searchWords = () => (selection.find ?? "").toLowerCase().split(/\s+/).filter(Boolean);

const rangeText = (ends) => ends ? ends.map((at) => Number(at.toFixed(6))).join("_") : "";
function rangeOf(text = "") {
  const ends = text.split("_").map(Number);
  return ends.length === 2 && ends.every(Number.isFinite) && ends[0] < ends[1] ? ends : null;
}

/* A small step, such as a typed letter, gets no entry of its own in the browser's history. */
let unsavedStep;
function select(changes, isSmallStep = false) {
  selection = Object.fromEntries(Object.entries({ ...selection, ...changes }).filter(([, value]) => value));
  const fragment = `#${new URLSearchParams({ item: "", ...selection })}`;
  clearTimeout(unsavedStep);
  /* Browsers limit how often the history may change, and a held key would exceed that. */
  if (isSmallStep) unsavedStep = setTimeout(() => history.replaceState(null, "", fragment), 200);
  else if (fragment !== location.hash) history.pushState(null, "", fragment);
  for (const draw of panes) draw();
}

function selectOnly(values) {
  selection = {};
  select(values);
}

/* A search is for the whole run, unless the reader has chosen the range. */
function search(changes) {
  select({ ...selection.around && { range: "", group: "", topic: "", around: "" }, item: "", ...changes }, true);
}

function selectionOf(card) {
  const { item, tab, topic } = card;
  if (card.view) return { item, around: item, zoom: card.view[0] ? rangeText(card.view) : "", tab, topic };
  const ends = card.during ?? card.within, whole = axis.end - axis.begin;
  const margin = ends && Math.max((ends[1] - ends[0]) / 4, Math.min(whole / 15, 10));
  const range = ends && ends[1] - ends[0] < whole ? rangeText([ends[0] - margin, ends[1] + margin]) : "";
  return { item, around: item, range, group: card.groups.length === 1 ? card.groups[0] : "", tab };
}

function selectItem(item) {
  const card = cards.find((one) => one.item === item);
  if (card) selectOnly(selectionOf(card));
  else select({ item });
  by("detail").scrollIntoView({ block: "nearest" });
}

function readFragment() {
  clearTimeout(unsavedStep);
  selection = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  if (!location.hash && incidents.length) selection = selectionOf(incidents[0]);
  for (const draw of panes) draw();
}

/* --- incidents, tabs, tables and the detail --- */

const tabs = all("[role=tab]");
const tableRows = all("tbody tr").map((row) => [row, [...row.cells].map((cell) => cell.textContent).join(" ").toLowerCase()]);

function showDetail(parts) {
  for (const article of all("#detail article")) article.hidden = article.id !== "details";
  by("details").replaceChildren(...parts);
}

function drawDetail() {
  const shown = by(`about-${selection.item}`) ?? by("about-verdict");
  if (shown.hidden) by("detail").scrollTop = 0;
  for (const article of all("#detail article")) article.hidden = article !== shown;
  for (const { button, item } of cards) button.ariaCurrent = item === selection.item;
  for (const list of all("aside details")) list.open ||= list.contains(selectedCard()?.button ?? null);
}

function drawBar() {
  const current = tabs.find((tab) => tab.textContent === selection.tab) ?? tabs[0], range = rangeOf(selection.range);
  for (const tab of tabs) {
    tab.ariaSelected = tab === current;
    by(tab.getAttribute("aria-controls")).hidden = tab !== current;
  }
  by("find").value = selection.find ?? "";
  const times = range?.map((at) => timeText(at, (range[1] - range[0]) / 10)).join(" to ");
  const topic = document.querySelector(".panel:not([hidden]) [data-topics]") && selection.topic;
  for (const [id, text] of [["range", times], ["only", selection.group], ["topic", topic]]) {
    Object.assign(by(id), { hidden: !text, textContent: `${text} ✕` });
  }
}

function rowDetail(row) {
  const table = row.closest("table"), names = all("th", table), [details, source] = JSON.parse(row.dataset.more ?? "[[]]");
  const code = new Map(Object.entries(JSON.parse(table.dataset.excerpts ?? "{}"))).get(source);
  return [facts([...[...row.cells].map((cell, column) => [names[column].textContent, cell.textContent]), ...details]),
    ...code ? [element("small", source), element("pre", code)] : [], ...stateAt(row.dataset.at)];
}

function drawTables() {
  const words = searchWords(), [from, to] = rangeOf(selection.range) ?? [-Infinity, Infinity];
  tableRows.forEach(([row, text], place) => {
    const fits = words.every((word) => text.includes(word)), { at, group, topics } = row.dataset;
    if (at === undefined) return row.classList.toggle("hit", words.length > 0 && fits);
    const isOffTopic = Boolean(topics && selection.topic) && !JSON.parse(topics).includes(selection.topic);
    row.hidden = !fits || isOffTopic || at < from || at > to || Boolean(group && selection.group && group !== selection.group);
    row.ariaCurrent = selection.item === `row-${place}`;
    if (selection.item === `row-${place}`) showDetail(rowDetail(row));
  });
  for (const table of all(".events")) {
    table.caption.textContent = `${all("tbody tr:not([hidden])", table).length} of ${table.tBodies[0].rows.length} events`;
  }
  /* Such a card filters no events, so the table opens at the card's time instead. */
  const card = selectedCard();
  if (card?.view && !words.length) {
    requestAnimationFrame(() => {  /* the chart must have its height first */
      const marked = all(`.panel:not([hidden]) .events tr.${card.tone}:not([hidden])`);
      const row = marked.findLast((one) => one.dataset.at <= card.during[1] + 1e-6) ?? marked[0], panel = row?.closest(".panel");
      if (row) panel.scrollTop += row.getBoundingClientRect().bottom - panel.getBoundingClientRect().bottom + panel.clientHeight / 5;
    });
  }
}

/* --- input --- */

function copyCommand(button) {
  const command = button.parentElement.querySelector("pre");
  getSelection().selectAllChildren(command);
  navigator.clipboard?.writeText(command.textContent).then(() => {
    button.textContent = "Copied";
    setTimeout(() => { button.textContent = "Copy"; }, 1500);
  }, () => {});
}

function stepToIncident(step) {
  const at = incidents.findIndex((card) => card.item === selection.around);
  if (incidents.length) selectItem(incidents.at(at < 0 ? Math.min(step, 0) : (at + step) % incidents.length).item);
}

const shortcuts = {
  n: () => stepToIncident(1),
  p: () => stepToIncident(-1),
  "/": () => by("find").focus(),
  Escape: () => { document.activeElement.blur(); selectOnly({ tab: selection.tab }); },
};

document.addEventListener("keydown", (event) => {
  const isTyping = event.target.matches("input[type=search], select") && event.key !== "Escape";
  if (event.ctrlKey || event.metaKey || event.altKey || isTyping || !shortcuts[event.key]) return;
  event.preventDefault();
  shortcuts[event.key]();
});
document.addEventListener("click", ({ target }) => {
  const button = target.closest("[data-item]"), row = target.closest("[data-at]");
  if (button) selectItem(button.dataset.item);
  else if (row) select({ item: `row-${tableRows.findIndex(([one]) => one === row)}` });
  else if (tabs.includes(target)) select({ tab: target.textContent });
  else if (target.matches(".command button")) copyCommand(target);
});
by("find").oninput = () => search({ find: by("find").value });
by("range").onclick = () => select({ range: "", zoom: "" });
by("only").onclick = () => select({ group: "" });
by("topic").onclick = () => select({ topic: "" });

panes.push(drawDetail, drawBar, drawTables);
document.body.classList.add("framed");
by("bar").hidden = false;
addEventListener("popstate", readFragment);
