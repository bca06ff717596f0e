"use strict";
/* The service worker of the page. It answers a reload after the peer has exited, with the copy of the page that page.js has stored. */
addEventListener("fetch", (event) => {
  const { request } = event, isReload = request.mode === "navigate" && request.cache !== "default";
  if (isReload && request.url === registration.scope) event.respondWith(fetch(request).catch(() => caches.match(request.url)));
});
