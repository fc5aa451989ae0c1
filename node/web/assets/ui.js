// Comfort only: every page and form works without this script.
"use strict";

const root = document.documentElement;
root.classList.add("js");

// Storage throws where the browser blocks it.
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
    // Plain HTTP has no clipboard API.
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

document.addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && search && !event.target.closest("input, select, textarea")) {
    event.preventDefault();
    search.select();
  }
});

document.addEventListener("DOMContentLoaded", () => {
  showRelativeTimes();
  const live = document.getElementById("live");
  if (live) setTimeout(keepLive, 2000, live);
});
