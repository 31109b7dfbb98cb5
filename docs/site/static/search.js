// The search page. Pagefind scores the sections that search_index.py has indexed.
// This is not a module, because browsers would not run one from a file: URL, even to show an error.
// biome-ignore lint/suspicious/noRedundantUseStrict: Biome takes every file for a module.
'use strict'

const MAX_WORDS = 30
const MAX_SPELLINGS = 12
const MIN_WORD_LENGTH = 3
// A word is split in two only if that spelling is over this many times as common.
const TYPED_SPELLING_BIAS = 3
const MAX_SECTIONS = 80
const MAX_PAGES = 15
const MAX_LINKS_PER_PAGE = 4
const TYPING_DELAY_MS = 200
// Factors for a section that has the whole query in its text, in its heading or in its page's title.
const PHRASE_BOOST = 2.2
const HEADING_BOOST = 1.2
const TITLE_BOOST = 1.4
// Replaces TITLE_BOOST for a page's introduction, so that a search for its title opens it at the top.
const INTRODUCTION_BOOST = 2.5
// How much each further matching section adds to a page's score, relative to the previous one.
const SECTION_DECAY = 0.25
const RANKING = {
  pageLength: 0.4,
  termSimilarity: 3,
  metaWeights: { title: 1.5, page: 1, link: 0, weight: 0 },
}
const STOP_WORDS = new Set(
  'a an and are be by can do does for has how i in is it my of on or the to vs what why with'.split(' '),
)

const queryInput = document.getElementById('search-query')
const statusLine = document.getElementById('search-status')
const resultList = document.getElementById('search-results')

/** Split text at punctuation, so that `--data-dir`, `DATA_DIR` and "data dir" are equivalent. */
function splitWords(text) {
  return text.toLowerCase().match(/[\p{L}\p{N}]+/gu) ?? []
}

function keywords(text) {
  return splitWords(text).filter(word => !STOP_WORDS.has(word))
}

/** Return whether the text has these words in a row, in the singular or plural. */
function hasPhrase(text, words) {
  const normalise = list => ` ${list.join(' ')} `.replaceAll('s ', ' ')
  return normalise(keywords(text)).includes(normalise(words))
}

async function countPhrase(pagefind, words) {
  return (await pagefind.search(`"${words.join(' ')}"`)).results.length
}

/** Return the word or words that the documentation uses for a word of the query, if any. */
async function respell(pagefind, word) {
  const british = word.replace(/iz(?=e|ation|ing)/, 'is').replace('center', 'centre')
  if (british !== word && (await countPhrase(pagefind, [british])) > 0) return [british]
  const spellings = [[word]]
  // The documentation may write a compound such as "healthcheck" as two words.
  for (let index = MIN_WORD_LENGTH; index <= word.length - MIN_WORD_LENGTH; index++) {
    spellings.push([british.slice(0, index), british.slice(index)])
  }
  const counts = await Promise.all(spellings.slice(0, MAX_SPELLINGS).map(words => countPhrase(pagefind, words)))
  counts[0] *= TYPED_SPELLING_BIAS
  if (Math.max(...counts) > 0) return spellings[counts.indexOf(Math.max(...counts))]
  // Pagefind shortens an unknown word until it matches, even down to one letter. Accept the match
  // only if most of the word is left.
  const [best] = (await pagefind.search(word)).results
  const stem = word.slice(0, Math.max(MIN_WORD_LENGTH, Math.ceil(word.length * 0.6)))
  return best &&
    splitWords((await best.data()).content)
      .join('')
      .includes(stem)
    ? [word]
    : []
}

/**
 * Return the results that match any of the words, best first.
 *
 * Pagefind requires every word of a query to match, but a pasted error message contains names and
 * numbers that are not in the documentation. So search for each word, and add up the scores.
 */
async function searchAnyWord(pagefind, words) {
  if (words.length === 0) return []
  const search = async text => (await pagefind.search(text)).results
  const resultsByWord = await Promise.all(words.map(search))
  const complete = await search(words.join(' '))
  const matches = Map.groupBy(resultsByWord.flat().sort(byScore), result => result.id)
  return Array.from(matches, ([id, results]) => ({
    score: results.reduce((sum, result) => sum + result.score, 0) * (results.length / words.length),
    // Prefer the result whose excerpt highlights all the words.
    data: (complete.find(result => result.id === id) ?? results[0]).data,
  })).sort(byScore)
}

function byScore(first, second) {
  return second.score - first.score
}

function pageScore(sections) {
  return sections.reduce((sum, section, index) => sum + section.score * SECTION_DECAY ** index, 0)
}

/** Return the matching pages, best first. Each page is a list of sections, best first. */
async function searchPages(query) {
  // biome-ignore lint/correctness/noUnresolvedImports: `make docs` generates this file.
  const pagefind = await import('../pagefind/pagefind.js')
  await pagefind.options({ ranking: RANKING })
  const typed = keywords(query).slice(0, MAX_WORDS)
  const words = (await Promise.all(typed.map(word => respell(pagefind, word)))).flat()
  const results = await searchAnyWord(pagefind, [...new Set(words)])
  const sections = await Promise.all(
    results.slice(0, MAX_SECTIONS).map(async result => {
      const { meta, content, excerpt } = await result.data()
      let score = result.score * Number(meta.weight)
      if (hasPhrase(content, words)) score *= PHRASE_BOOST
      if (hasPhrase(meta.title, words)) score *= HEADING_BOOST
      if (hasPhrase(meta.page, words)) {
        score *= meta.title === meta.page ? INTRODUCTION_BOOST : TITLE_BOOST
      }
      return { ...meta, excerpt, score }
    }),
  )
  const pages = Map.groupBy(sections.sort(byScore), section => section.link.split('#')[0])
  return [...pages.values()].sort((first, second) => pageScore(second) - pageScore(first)).slice(0, MAX_PAGES)
}

function createElement(tag, properties, ...children) {
  const element = Object.assign(document.createElement(tag), properties)
  element.append(...children)
  return element
}

function renderPage(sections) {
  const [best, ...others] = sections.slice(0, MAX_LINKS_PER_PAGE)
  const title = best.title === best.page ? best.page : `${best.page} › ${best.title}`
  const links = others
    .filter(section => section.score > best.score / 3)
    .map(section => createElement('a', { href: section.link }, section.title))
  return createElement(
    'li',
    {},
    createElement('a', { href: best.link }, title),
    // Pagefind escapes the excerpt, and adds <mark> elements.
    createElement('p', { innerHTML: best.excerpt }),
    links.length > 0 ? createElement('div', {}, 'Also on this page:', ...links) : '',
  )
}

async function showResults() {
  const query = queryInput.value
  let pages = []
  let status
  if (query.trim()) statusLine.textContent = 'Searching…'
  try {
    pages = await searchPages(query)
    status = pages.length > 0 ? `Best matches for "${query}":` : `No results for "${query}".`
  } catch (error) {
    status =
      location.protocol === 'file:'
        ? 'Search needs a web server. Run "make docs-serve" and open the address that it prints.'
        : `Search failed: ${error.message}. Reload the page to try again.`
  }
  // The user has continued typing, so a newer search will show its results.
  if (query !== queryInput.value) return
  statusLine.textContent = query.trim() ? status : ''
  resultList.replaceChildren(...pages.map(renderPage))
  resultList.ariaBusy = 'false'
}

let typingTimer
queryInput.addEventListener('input', () => {
  resultList.ariaBusy = 'true'
  clearTimeout(typingTimer)
  typingTimer = setTimeout(() => {
    history.replaceState(null, '', `?${new URLSearchParams({ q: queryInput.value })}`)
    showResults()
  }, TYPING_DELAY_MS)
})
queryInput.value = new URLSearchParams(location.search).get('q') ?? ''
showResults()
