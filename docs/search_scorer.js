// Sphinx drops common words such as "down" from a search, and ranks a page by how often the others
// occur. Readers expect the page whose title has all their words, and then a matching heading.
// The numbers at the end are Sphinx's own.
var Scorer = {
  score: ([, title, , , score, , kind]) => {
    const words = new URLSearchParams(location.search).get("q").toLowerCase().split(/\s+/);
    const isInTitle = kind === "text" && words.every((word) => title.toLowerCase().includes(word));
    return score + (isInTitle ? 300 : kind === "title" ? 100 : 0);
  },
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
