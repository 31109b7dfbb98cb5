// The open key: a version of it with its facts and value, the difference from another version, and
// its history. It is read again whenever the tree shows that it has changed.

import { difference } from './difference.js'
import { $, button, facts, headRow, link, make, redraw, row, say } from './elements.js'
import { ask } from './requests.js'
import { place, revisionOf, urlAt } from './tree.js'
import { pieces, readable } from './values.js'
import { ago, base64, bytes, bytesOf, count, dayAndTime, named } from './words.js'
import { offerWrites, startOver } from './writes.js'

const LETTERS_AT_FIRST = 50_000 // of a value; browsers are slow to lay out more
const LINES_AT_FIRST = 1_000 // of a difference
const AGAIN_MS = 1_000 // after a read that got no answer
const narrow = matchMedia('(max-width: 46rem)')

let open = { key: null } // what is known of the open key
let isReading = false

export async function drawKey () {
  const at = place()
  if (at.key !== open.key) begin(at)
  const wanted = [at.revision, at.against, revisionOf(at.key) ?? open.revision].join()
  if (!at.key || isReading || wanted === open.drawn) return
  const mine = open
  isReading = true
  try {
    const read = await readAll(at)
    if (mine === open) show(at, read)
  } catch (error) {
    if (mine === open) fail(error)
    if (!(error.status < 500)) setTimeout(readAgain, AGAIN_MS)
  }
  Object.assign(mine, { drawn: wanted, revision: revisionOf(at.key) ?? mine.revision })
  isReading = false
  drawKey() // the route or the key may have changed meanwhile
}

// Read the key again, because the connection or the certificate's rights have come or gone.
export function forgetKey () {
  open.drawn = null
}

function readAgain () {
  forgetKey()
  drawKey()
}

function begin ({ key }) {
  open = { key, versions: [], token: '' }
  $('keys-view').classList.toggle('has-key', Boolean(key))
  $('key').hidden = !key
  $('no-key').hidden = Boolean(key)
  $('key-name').textContent = named(key)
  for (const id of ['key-facts', 'key-value', 'key-versions', 'key-older', 'key-trouble']) $(id).replaceChildren()
  $('key-shown').hidden = $('key-history').hidden = true
  startOver(key)
  if (key && narrow.matches) $('key-name').focus() // the tree is hidden now
}

function fail (error) {
  say($('key-trouble'), error.message)
  $('key-shown').hidden = $('key-history').hidden = true
  $('key-facts').replaceChildren()
}

// -- reading -------------------------------------------------------------------------------------
const query = (key, more) => new URLSearchParams({ key: base64(key), ...more })
const history = (key, token) => ask(`api/history?${query(key, { token })}`)

// A version, or null if the key was absent. Without a revision, the present one.
async function version (key, revision) {
  const told = await ask(`api/key?${query(key, revision ? { revision } : {})}`)
  return told.found ? { ...told, value: bytesOf({ base64: told.value }) } : null
}

// An old version may have been compacted. Then the rest is shown all the same.
async function readAll ({ key, revision, against }) {
  let trouble = ''
  const old = wanted => wanted ? version(key, wanted).catch(error => { trouble = error.message }) : undefined
  const [now, past, chosen, other] = await Promise.all([version(key), history(key, ''), old(revision), old(against)])
  return { now, past, shown: chosen === undefined ? now : chosen, other, trouble }
}

// -- drawing -------------------------------------------------------------------------------------
function show (at, { now, past, shown, other, trouble }) {
  const isOld = shown?.revision !== now?.revision
  if (open.versions[0]?.revision !== past.versions[0]?.revision) Object.assign(open, past)
  say($('key-trouble'), trouble)
  $('key-back').href = urlAt({ ...at, key: '', revision: '', against: '' })
  const state = isOld
    ? [make('p.note', ['This is an earlier version. ', link('Show the present one', urlAt({ ...at, revision: '', against: '' }))])]
    : now ? [] : [make('p.note', open.versions.length ? 'This key was deleted.' : 'There is no such key.')]
  redraw($('key-facts'), [...state, ...(shown ? [factsOf(shown)] : [])])
  $('key-shown').hidden = !shown
  const drawn = [shown?.revision, other?.revision, other === null].join()
  if (shown && drawn !== open.value) (other === undefined ? drawValue : drawDifference)(shown, other)
  open.value = drawn
  open.shown = shown
  drawHistory()
  offerWrites(now, isOld ? shown : null)
}

function factsOf ({ revision, version, created, author, wall, value, lease }) {
  return facts([
    ['Revision', count(revision)], ['Version', `${count(version)}, since revision ${count(created)}`],
    ['Size', bytes(value.length)], ['Author', author || '–'], ['Written', dayAndTime(wall)],
    ['Lease', lease ? [make('code', lease.id), lease.owner ? ` of ${lease.owner}, for ${ago(lease.ttl_ms)}` : ''] : 'none']
  ])
}

const asText = value => readable(value, narrow.matches ? 8 : 16)
const box = (kind, children) => make(`pre.${kind}`, children, { tabIndex: 0 })

function drawValue (shown, _other, limit = LETTERS_AT_FIRST) {
  const { kind, text } = asText(shown.value)
  const part = text.slice(0, limit)
  const parts = kind === 'JSON' && part.length <= LETTERS_AT_FIRST
    ? [...pieces(part)].map(([style, words]) => (style ? make(`span.${style}`, words) : words))
    : part
  $('key-title').replaceChildren('Value ', make('span.tag', kind))
  $('key-value').replaceChildren(
    text ? box(kind, parts) : make('p.muted', 'The value is empty.'),
    part === text ? '' : button(`Show all ${bytes(shown.value.length)}`, () => drawValue(shown, null, Infinity))
  )
}

function drawDifference (shown, other, limit = LINES_AT_FIRST) {
  const [before, after] = other?.revision > shown.revision ? [shown, other] : [other, shown]
  const lines = difference(before ? asText(before.value).text : '', asText(after.value).text)
  const tags = { '-': 'del', '+': 'ins', ' ': 'span', '…': 'span.muted' }
  const drawn = box('difference', [])
  for (const [sign, line] of lines.slice(0, limit)) drawn.append(make(tags[sign], `${sign} ${line}\n`))
  const isSame = before?.value.length === after.value.length && before.value.every((b, i) => b === after.value[i])
  const words = isSame ? 'The values are the same.' : before ? 'The values differ only in white space.' : 'The value is empty.'
  $('key-title').textContent = `Changes from ${before ? `revision ${count(before.revision)}` : 'nothing'} to ${count(after.revision)}`
  $('key-value').replaceChildren(
    lines.some(([sign]) => sign === '-' || sign === '+') ? drawn : make('p.muted', words),
    lines.length > limit ? button(`Show all ${count(lines.length)} lines`, () => drawDifference(shown, other, Infinity)) : ''
  )
}

function drawHistory () {
  const at = place()
  const { versions, token, shown } = open
  $('key-history').hidden = !versions.length
  redraw($('key-versions'), [
    headRow(['Revision', 'What', 'Author', 'When', make('span.unseen', 'Changes')]),
    ...versions.map((each, i) => versionRow(each, versions[i + 1], at))
  ])
  redraw($('key-older'), [token ? button('Show older versions', readOlder) : make('p.muted', 'Nothing older is kept.')])
  const others = versions.filter(each => each.size !== null && each.revision !== shown?.revision).map(each => String(each.revision))
  if (at.against && !others.includes(at.against)) others.push(at.against)
  redraw($('key-against'), [new Option('nothing', ''), ...others.map(each => new Option(`revision ${count(Number(each))}`, each))])
  $('key-against').value = at.against
  $('key-against').parentElement.hidden = !others.length
}

function versionRow ({ revision, wall, author, size, lease }, before, at) {
  const who = [author || '–', dayAndTime(wall)]
  if (size === null) return row([count(revision), lease ? `lease ${author ? 'revoked' : 'expired'}` : 'delete', ...who, ''])
  const made = row([
    link(count(revision), urlAt({ ...at, revision, against: '' })), `put ${bytes(size)}`, ...who,
    before ? link('Changes', urlAt({ ...at, revision, against: before.revision })) : ''
  ])
  if (revision === open.shown?.revision) made.ariaCurrent = 'true'
  return made
}

async function readOlder () {
  const { key, token } = open
  try {
    const page = await history(key, token)
    if (open.key !== key || open.token !== token) return
    Object.assign(open, { versions: [...open.versions, ...page.versions], token: page.token })
    drawHistory()
    if (!page.token) [...$('key-versions').querySelectorAll('a')].at(-1)?.focus() // the button is gone
  } catch (error) {
    say($('key-trouble'), error.message)
  }
}

$('key-against').addEventListener('change', ({ target }) => location.assign(urlAt({ ...place(), against: target.value })))
$('key-versions').addEventListener('click', ({ target }) => target.href && $('key-facts').scrollIntoView({ block: 'nearest' }))
