/* Refreshes the outbox dashboard while it is visible. Without this script, the page offers only a
   refresh link. Nothing is fetched while the page is hidden. */
"use strict";
(() => {
  const start = (panel) => {
    const figures = panel.querySelector("[data-outbox-figures]");
    const stale = panel.querySelector(".outbox-stale");
    let isBusy = false;

    const isSeen = () => document.visibilityState === "visible";

    // After a refresh, the focused element is found again by its key, href, value or id.
    const keyOf = (element) => element.dataset.key || element.getAttribute("href") || element.value || element.id;

    // Do not replace the panel while the user has selected text in it or is pressing a button.
    const isInUse = () => {
      if (figures.querySelector(":active")) return true;
      const selection = document.getSelection();
      return Boolean(selection && !selection.isCollapsed && figures.contains(selection.anchorNode));
    };

    const replace = (html) => {
      const active = document.activeElement;
      const key = active && figures.contains(active) ? keyOf(active) : null;
      figures.innerHTML = html; // the HTML comes from this server, which escapes every value
      if (key) {
        const again = [...figures.querySelectorAll(active.tagName)].find((each) => keyOf(each) === key);
        if (again) again.focus({ preventScroll: true });
      }
    };

    const refresh = async () => {
      if (isBusy || !isSeen() || isInUse()) return;
      isBusy = true;
      try {
        const answer = await fetch(panel.dataset.outboxPanel, { credentials: "same-origin", cache: "no-store" });
        // A logged-out user is redirected to the login page, which must not be shown as the panel.
        if (!answer.ok || answer.redirected) throw new Error(String(answer.status));
        const html = await answer.text();
        if (!isInUse()) replace(html);
        stale.hidden = true;
      } catch {
        stale.hidden = false;
      } finally {
        isBusy = false;
      }
    };

    setInterval(refresh, Number(panel.dataset.outboxSeconds) * 1000);
    document.addEventListener("visibilitychange", refresh);
    if ("outboxEmpty" in panel.dataset) refresh();
  };

  const startAll = () => document.querySelectorAll("[data-outbox-panel]").forEach(start);
  if (document.readyState === "loading") document.addEventListener("DOMContentLoaded", startAll);
  else startAll();
})();
