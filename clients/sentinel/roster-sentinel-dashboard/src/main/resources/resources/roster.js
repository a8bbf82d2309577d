// Adds two things to the pages of Sentinel's dashboard: a link to the history of the rules, and an error bar. The bar
// appears if Roster does not respond, if rules cannot be read, or if the app's rules wait for a choice, and says why.
(() => {
  const link = document.createElement("a");
  link.textContent = "Rule history";
  link.style.cssText = "position:fixed; left:320px; top:17px; z-index:2000; color:#fff";
  const bar = document.createElement("div");
  bar.setAttribute("role", "alert");
  bar.style.cssText = "position:fixed; left:0; right:0; bottom:0; z-index:2000; padding:8px 20px; "
    + "background:#b00020; color:#fff";
  bar.hidden = true;
  document.body.append(link, bar);

  /** Error messages to show on the current page, by the URL of the request that failed. */
  const problems = new Map();
  let silentSince = null;

  function show() {
    const time = new Date(Number(silentSince)).toLocaleTimeString();
    const outage = silentSince && `Roster has not responded since ${time}. `
      + "Machines and rules are shown as they were then, and changes cannot be saved.";
    bar.textContent = [outage, ...new Set(problems.values())].filter(Boolean).join(" ");
    bar.hidden = !bar.textContent;
    document.body.style.paddingBottom = `${bar.offsetHeight}px`;
  }

  function read(request, method, url) {
    if (!request.getResponseHeader("Content-Type")?.includes("json")) return;
    silentSince = request.getResponseHeader("Roster-Silent-Since");
    problems.delete(url);
    // Collect only errors of reads: Sentinel's pages already show the errors of writes.
    if (method === "GET" && request.responseText.includes('"Roster: ')) {
      problems.set(url, JSON.parse(request.responseText).msg);
    }
    show();
  }

  const open = XMLHttpRequest.prototype.open;
  XMLHttpRequest.prototype.open = function (method, url, ...more) {
    this.addEventListener("load", () => read(this, method, url));
    return open.call(this, method, url, ...more);
  };

  async function showConflicts(app) {
    const page = location.hash;
    const response = await fetch("roster/conflicts");
    if (!response.ok) return;
    const kinds = (await response.json()).data.filter((conflict) => conflict.app === app).map(({ kind }) => kind);
    if (!kinds.length || page !== location.hash) return;
    problems.set("roster/conflicts", `Machines of ${app} have ${kinds.join(" and ")} rules that are not adopted. `
      + 'They keep them until you decide: open "Rule history".');
    show();
  }

  function changePage() {
    const app = decodeURIComponent(location.hash.split("/").pop()).replaceAll("~2F", "/");
    link.href = `roster.html?${new URLSearchParams({ app })}`;
    link.hidden = location.hash.startsWith("#/login");
    problems.clear();
    show();
    if (!link.hidden) showConflicts(app);
  }
  addEventListener("hashchange", changePage);
  changePage();
})();
