// The order of search results. The weights are Sphinx's own; `score` adds what dkv prefers.
var Scorer = {
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,

  // First a page whose title has a word of the query; last the pages for maintainers.
  score([page, title, anchor, , score]) {
    if (/^(docs\/decisions\/|CHANGELOG)/.test(page)) return score - 15;
    const words = new URLSearchParams(location.search).get("q").toLowerCase().match(/\w{3,}/g) ?? [];
    return !anchor && words.some((word) => title.toLowerCase().includes(word)) ? score + 5 : score;
  },
};
