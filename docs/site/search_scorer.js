// Ranks search results. The weights are Sphinx's defaults, and `score` adjusts the result.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  // Promote pages whose title contains a query word. Demote design decisions and the changelog.
  score([page, title, anchor, , score]) {
    if (/^(docs\/decisions\/|CHANGELOG)/.test(page)) return score - 15;
    const words = new URLSearchParams(location.search).get("q").toLowerCase().match(/\w{3,}/g) ?? [];
    return !anchor && words.some((word) => title.toLowerCase().includes(word)) ? score + 5 : score;
  },
};
