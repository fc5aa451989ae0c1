// Optional enhancements for the UI. Every page and form works without this script.
"use strict";

const root = document.documentElement;
root.classList.add("js");

// Accessing localStorage throws if the browser blocks storage.
try {
  if (localStorage.theme) root.dataset.theme = localStorage.theme;
} catch {}

function toggleTheme() {
  const current = root.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  root.dataset.theme = current === "dark" ? "light" : "dark";
  try {
    localStorage.theme = root.dataset.theme;
  } catch {}
}

const UNITS = [["year", 31536000], ["month", 2592000], ["day", 86400], ["hour", 3600], ["minute", 60]];

function showRelativeTimes() {
  const format = new Intl.RelativeTimeFormat("en");
  for (const time of document.querySelectorAll("time:not(.exact time)")) {
    const seconds = (Date.parse(time.dateTime) - Date.now()) / 1000;
    const [unit, length] = UNITS.find(([, length]) => Math.abs(seconds) >= length) ?? [];
    time.textContent = unit ? format.format(Math.round(seconds / length), unit) : "just now";
  }
}

async function copy(button) {
  const text = button.dataset.copy;
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    // The clipboard API is unavailable over plain HTTP, so copy from a hidden text field.
    const field = Object.assign(document.createElement("textarea"), { value: text, className: "hidden" });
    button.after(field);
    field.select();
    document.execCommand("copy");
    field.remove();
    button.focus();
  }
  button.classList.add("copied");
  document.getElementById("announcer").textContent = "Copied";
  setTimeout(() => button.classList.remove("copied"), 1500);
}

const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const COLLATOR = new Intl.Collator("en", { numeric: true });

// Returns the value to sort a cell by: a number for a time or a size, and otherwise the cell's text.
function sortKey(cell) {
  const text = (cell.querySelector("select")?.value ?? cell.textContent).trim();
  const [, amount, unit] = text.match(/^([\d.]+) (\w+)/) ?? [];
  if (SIZE_UNITS.includes(unit)) return amount * 1024 ** SIZE_UNITS.indexOf(unit);
  const time = cell.querySelector(":scope > time");
  return time ? Date.parse(time.dateTime) : text;
}

function compare(a, b) {
  if (typeof a !== typeof b) return typeof a === "number" ? 1 : -1;
  return typeof a === "number" ? a - b : COLLATOR.compare(a, b);
}

function sortBy(heading) {
  const body = heading.closest("table").tBodies[0];
  const before = heading.getAttribute("aria-sort");
  const descends = before ? before === "ascending" : heading.classList.contains("number");
  for (const other of heading.parentElement.cells) other.removeAttribute("aria-sort");
  heading.setAttribute("aria-sort", descends ? "descending" : "ascending");
  const rows = [...body.rows].map((row) => [sortKey(row.cells[heading.cellIndex]), row]);
  rows.sort(([a], [b]) => (descends ? compare(b, a) : compare(a, b)));
  body.append(...rows.map(([, row]) => row));
}

// Makes tables sortable by column, unless the list has several pages: sorting only one page would mislead.
function offerSorting() {
  if (document.querySelector("a[rel=next]") || /[?&](after|before|skip)=/.test(location.search)) return;
  for (const table of document.querySelectorAll("table:not(#live table, .readme table, .plot table, #layers)")) {
    if (!table.tHead || table.tBodies[0].rows.length < 2 || table.querySelector("[rowspan], [colspan]")) continue;
    for (const heading of table.tHead.querySelectorAll("th:not(:has(.hidden), :empty)")) {
      const button = Object.assign(document.createElement("button"), { type: "button", className: "sort" });
      button.append(...heading.childNodes);
      button.setAttribute("aria-label", `Sort by ${button.textContent}`);
      heading.addEventListener("click", () => sortBy(heading));
      heading.append(button);
    }
  }
}

async function keepLive(live) {
  if (!document.hidden) {
    let fresh = null;
    try {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(8000) });
      if (response.redirected) return location.reload();
      fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("live");
    } catch {}
    document.getElementById("offline").hidden = fresh !== null;
    live.classList.toggle("stale", fresh === null);
    for (const open of live.querySelectorAll("details[id][open]")) fresh?.querySelector(`#${open.id}`)?.setAttribute("open", "");
    if (fresh && fresh.innerHTML !== live.innerHTML) live.replaceChildren(...fresh.childNodes);
  }
  setTimeout(keepLive, 2000, live);
}

document.addEventListener("click", (event) => {
  const button = event.target.closest("[data-copy]");
  if (button) copy(button);
  if (event.target.closest("#theme")) toggleTheme();
  const menu = event.target.closest("#menu");
  if (menu) menu.setAttribute("aria-expanded", menu.getAttribute("aria-expanded") !== "true");
});

document.addEventListener("change", (event) => {
  if (event.target.matches("select[name=sort]")) event.target.form.requestSubmit();
});

document.addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && search && !event.target.closest("input, select, textarea")) {
    event.preventDefault();
    search.select();
  }
});

document.addEventListener("DOMContentLoaded", () => {
  showRelativeTimes();
  offerSorting();
  const live = document.getElementById("live");
  if (live) setTimeout(keepLive, 2000, live);
});
