// Keyboard shortcuts for all pages. Single-key shortcuts interfere with speech input, so they can be turned off
// (WCAG 2.1.4).

import { go, href } from "./address.js";
import { html, signal } from "./vendor/preact.js";
import { CloseButton, Dialog, Facts } from "./widgets.js";

const SETTING_KEY = "raptor.shortcuts";
const PAGES = { o: "overview", m: "members", d: "apps", p: "map", a: "activity", s: "simulator" };

export const isHelpOpen = signal(false);
const areShortcutsOn = signal(localStorage.getItem(SETTING_KEY) !== "off");

function focusNext(step) {
  const items = [...document.querySelectorAll("main [data-name]")];
  const index = items.indexOf(document.activeElement);
  items.at(index < 0 ? Math.min(step, 0) : (index + step) % items.length)?.focus();
}

function copyCommand() {
  (document.querySelector(".panel .command button") ?? document.querySelector(".command button"))?.click();
}

const SHORTCUTS = {
  "/": () => document.querySelector("#find")?.focus(),
  "?": () => (isHelpOpen.value = true),
  j: () => focusNext(1),
  k: () => focusNext(-1),
  c: copyCommand,
};

export function listenToKeys() {
  let previous = null;
  addEventListener("keydown", (event) => {
    const { key, target } = event;
    const followsG = previous === "g";
    previous = null;
    if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
    const isTyping = target.matches("input:not([type=checkbox]), select");
    if (key === "Escape") {
      if (isTyping) target.blur();
      else document.querySelector("main a.close")?.click();
    }
    if (isTyping || !areShortcutsOn.value) return;
    previous = key;
    const shortcut = followsG && PAGES[key] ? () => go(href(PAGES[key])) : SHORTCUTS[key];
    if (shortcut) {
      event.preventDefault();
      shortcut();
    }
  });
}

function switchShortcuts(event) {
  areShortcutsOn.value = event.target.checked;
  localStorage.setItem(SETTING_KEY, event.target.checked ? "on" : "off");
}

export function KeyboardHelp() {
  const keys = [
    ["/", "Find a member or an app"],
    ["j k", "Next and previous member or app"],
    ["← →", "Move along the ring"],
    ["Enter", "Open"],
    ["Esc", "Back"],
    ["c", "Copy the command"],
    ...Object.entries(PAGES).map(([key, page]) => [`g ${key}`, `Go to ${page}`]),
  ];
  const rows = keys.map(([names, text]) => [names.split(" ").map((key) => html`<kbd>${key}</kbd> `), text]);
  return isHelpOpen.value && html`
    <${Dialog} title="Keyboard shortcuts" onClose=${() => (isHelpOpen.value = false)}>
      <${Facts} rows=${rows} />
      <label>
        <input type="checkbox" checked=${areShortcutsOn.value} onChange=${switchShortcuts} /> Enable single-key shortcuts
      </label>
      <div class="buttons end"><${CloseButton} /></div>
    <//>`;
}
