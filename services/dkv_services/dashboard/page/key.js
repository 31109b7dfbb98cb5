// The panel for the selected key: its metadata, its value or a diff, and its history.
// The key is reloaded whenever the key tree reports a new revision.
//
// In the route, `revision` selects the version to display, and `against` the base version of a diff.

import { diffLines } from './diff.js'
import { $, button, createElement, detailsList, headerRow, link, row, setText, updateChildren } from './elements.js'
import { renderRecord } from './failures.js'
import {
  bytesFromJson,
  escapeBytes,
  formatDateTime,
  formatDuration,
  formatKey,
  formatNumber,
  formatSize,
  toBase64Url,
} from './format.js'
import { compactionNotice, formatKind } from './history.js'
import { fetchJson } from './requests.js'
import { findRevision, treeRoute, treeUrl } from './tree.js'
import { formatValue, highlightJson, plainText } from './values.js'
import { resetWriteControls, updateWriteControls } from './writes.js'

// Browsers are slow to lay out long texts, so the rest is shown only on request.
const INITIAL_CHARACTER_LIMIT = 50_000
const INITIAL_DIFF_LINE_LIMIT = 1_000
const RETRY_DELAY_MS = 1_000
const narrowScreen = matchMedia('(max-width: 46rem)')

let selection = { key: null } // The selected key and its loaded data. Replaced when the selection changes.
let isLoading = false

export async function renderKey() {
  const route = treeRoute()
  if (route.key !== selection.key) selectKey(route)
  const signature = [route.revision, route.against, findRevision(route.key) ?? selection.revision].join()
  if (!route.key || isLoading || signature === selection.signature) return
  const loadingSelection = selection
  isLoading = true
  try {
    const data = await fetchKeyData(route)
    if (loadingSelection === selection) renderPanel(route, data)
  } catch (error) {
    if (loadingSelection === selection) showError(error)
    if (!(error.status < 500)) setTimeout(reload, RETRY_DELAY_MS)
  }
  Object.assign(loadingSelection, { signature, revision: findRevision(route.key) ?? loadingSelection.revision })
  isLoading = false
  renderKey() // The route or the key may have changed during the request.
}

// Make the next render reload the key, for example after a reconnect or a permission change.
export function invalidateKey() {
  selection.signature = null
}

function reload() {
  invalidateKey()
  renderKey()
}

function selectKey({ key }) {
  selection = { key, versions: [], token: '' }
  $('keys-view').classList.toggle('has-key', Boolean(key))
  $('key').hidden = !key
  $('no-key').hidden = Boolean(key)
  $('key-name').textContent = formatKey(key)
  for (const id of ['key-details', 'key-value', 'key-versions', 'key-older', 'key-error']) $(id).replaceChildren()
  $('key-content').hidden = true
  $('key-history').hidden = true
  resetWriteControls(key)
  if (key && narrowScreen.matches) $('key-name').focus() // On a narrow screen, the panel replaces the tree.
}

function showError(error) {
  setText($('key-error'), error.message)
  $('key-content').hidden = true
  $('key-history').hidden = true
  $('key-details').replaceChildren()
}

// Loading

const buildQuery = (key, parameters) => new URLSearchParams({ key: toBase64Url(key), ...parameters })
const fetchHistory = (key, token) => fetchJson(`api/history?${buildQuery(key, { token })}`)

// Return the key as of `revision` (default: the latest), or null if the key did not exist.
async function fetchVersion(key, revision) {
  const response = await fetchJson(`api/key?${buildQuery(key, revision ? { revision } : {})}`)
  return response.found ? { ...response, value: bytesFromJson({ base64: response.value }) } : null
}

// An old version may have been compacted. That error is returned, so the rest can still be shown.
async function fetchKeyData({ key, revision, against }) {
  let errorMessage = ''
  function fetchOldVersion(oldRevision) {
    if (!oldRevision) return undefined
    return fetchVersion(key, oldRevision).catch(error => {
      errorMessage = error.message
    })
  }
  const [latestVersion, historyPage, requestedVersion, baseVersion] = await Promise.all([
    fetchVersion(key),
    fetchHistory(key, ''),
    fetchOldVersion(revision),
    fetchOldVersion(against),
  ])
  const displayedVersion = requestedVersion === undefined ? latestVersion : requestedVersion
  return { latestVersion, historyPage, displayedVersion, baseVersion, errorMessage }
}

// Rendering

function renderPanel(route, { latestVersion, historyPage, displayedVersion, baseVersion, errorMessage }) {
  const isOld = displayedVersion?.revision !== latestVersion?.revision
  if (selection.versions[0]?.revision !== historyPage.versions[0]?.revision) Object.assign(selection, historyPage)
  selection.start = historyPage.start
  setText($('key-error'), errorMessage)
  $('key-back').href = treeUrl({ ...route, key: '', revision: '', against: '' })
  const latestUrl = treeUrl({ ...route, revision: '', against: '' })
  const notes = isOld
    ? [createElement('p.note', ['You are viewing an older version. ', link('View the latest version', latestUrl)])]
    : latestVersion
      ? []
      : [createElement('p.note', selection.versions.length ? 'This key was deleted.' : 'Key not found.')]
  const details = displayedVersion ? [renderDetails(displayedVersion)] : []
  updateChildren($('key-details'), [...notes, ...details])
  $('key-content').hidden = !displayedVersion
  const valueSignature = [displayedVersion?.revision, baseVersion?.revision, baseVersion === null].join()
  if (displayedVersion && valueSignature !== selection.valueSignature) {
    renderRecord(
      { revision: displayedVersion.revision },
      () => (baseVersion === undefined ? renderValue(displayedVersion) : renderDiff(displayedVersion, baseVersion)),
      text => $('key-value').replaceChildren(errorParagraph(text)),
    )
  }
  selection.valueSignature = valueSignature
  selection.displayedVersion = displayedVersion
  renderHistory()
  updateWriteControls(latestVersion, isOld ? displayedVersion : null)
}

const errorParagraph = text => createElement('p.bad-record', text)
const errorRow = text => createElement('tr', createElement('td.bad-record', text, { colSpan: 5 }))

const renderDetails = ({ value, ...metadata }) =>
  renderRecord({ ...metadata, size: value.length }, versionDetails, errorParagraph)

function versionDetails({
  revision,
  version,
  create_revision: createRevision,
  author,
  timestamp_ms: writtenAt,
  size,
  lease,
}) {
  const leaseNote = lease?.ttl_ms ? ` (owner ${lease.owner || 'none'}, TTL ${formatDuration(lease.ttl_ms)})` : ''
  return detailsList([
    ['Revision', formatNumber(revision)],
    ['Version', `${formatNumber(version)} (created at revision ${formatNumber(createRevision)})`],
    ['Size', formatSize(size)],
    ['Author', author || '–'],
    ['Modified', formatDateTime(writtenAt)],
    ['Lease', lease ? [createElement('code', lease.id), leaseNote] : 'None'],
  ])
}

const asText = value => formatValue(value, narrowScreen.matches ? 8 : 16)
const codeBox = (kind, children) => createElement(`pre.${kind}`, children, { tabIndex: 0 })

function renderValue(displayedVersion, limit = INITIAL_CHARACTER_LIMIT) {
  const { kind, text } = asText(displayedVersion.value)
  const visibleText = text.slice(0, limit)
  const parts =
    kind === 'JSON' && visibleText.length <= INITIAL_CHARACTER_LIMIT
      ? [...highlightJson(visibleText)].map(([style, token]) => (style ? createElement(`span.${style}`, token) : token))
      : visibleText
  $('key-title').replaceChildren('Value ', createElement('span.tag', kind))
  $('key-value').replaceChildren(
    text ? codeBox(kind, parts) : createElement('p.muted', 'The value is empty.'),
    visibleText === text
      ? ''
      : button(`Show all ${formatSize(displayedVersion.value.length)}`, () => renderValue(displayedVersion, Infinity)),
  )
}

function renderDiff(displayedVersion, baseVersion, limit = INITIAL_DIFF_LINE_LIMIT) {
  const isBaseNewer = baseVersion?.revision > displayedVersion.revision
  const before = isBaseNewer ? displayedVersion : baseVersion
  const after = isBaseNewer ? baseVersion : displayedVersion
  const lines = diffLines(before ? asText(before.value).text : '', asText(after.value).text)
  const tags = { '-': 'del', '+': 'ins', ' ': 'span', '…': 'span.muted' }
  const diffBox = codeBox('difference', [])
  for (const [sign, line] of lines.slice(0, limit)) diffBox.append(createElement(tags[sign], `${sign} ${line}\n`))
  const isSame = before?.value.length === after.value.length && before.value.every((b, i) => b === after.value[i])
  const message = isSame
    ? 'The values are identical.'
    : before
      ? 'The values differ only in whitespace.'
      : 'The value is empty.'
  $('key-title').textContent = before
    ? `Changes from revision ${formatNumber(before.revision)} to ${formatNumber(after.revision)}`
    : `Value added at revision ${formatNumber(after.revision)}`
  $('key-value').replaceChildren(
    lines.some(([sign]) => sign === '-' || sign === '+') ? diffBox : createElement('p.muted', message),
    lines.length > limit
      ? button(`Show all ${formatNumber(lines.length)} lines`, () =>
          renderDiff(displayedVersion, baseVersion, Infinity),
        )
      : '',
  )
}

function renderHistory() {
  const route = treeRoute()
  const { versions, token, start, displayedVersion } = selection
  $('key-history').hidden = !versions.length && !start
  $('key-versions').parentElement.hidden = !versions.length
  updateChildren($('key-versions'), [
    headerRow(['Revision', 'Operation', 'Author', 'Time', createElement('span.visually-hidden', 'Changes')]),
    ...versions.map((item, i) => renderRecord(item, () => versionRow(item, versions[i + 1], route), errorRow)),
  ])
  updateChildren($('key-older'), [
    ...(token ? [button('Show older versions', loadOlderVersions)] : []),
    ...(start ? [compactionNotice(start)] : []),
    ...(token || start ? [] : [createElement('p.muted', 'There are no older versions.')]),
  ])
  const otherRevisions = versions
    .filter(item => item.size !== null && item.revision !== displayedVersion?.revision)
    .map(item => String(item.revision))
  if (route.against && !otherRevisions.includes(route.against)) otherRevisions.push(route.against)
  const options = otherRevisions.map(revision => new Option(`Revision ${formatNumber(Number(revision))}`, revision))
  updateChildren($('key-against'), [new Option('None', ''), ...options])
  $('key-against').value = route.against
  $('key-against').parentElement.hidden = !otherRevisions.length
}

function versionRow({ revision, timestamp_ms: writtenAt, author, size, value, kind }, before, route) {
  const authorAndTime = [author || '–', formatDateTime(writtenAt)]
  if (size === null) return row([formatNumber(revision), formatKind(kind), ...authorAndTime, ''])
  const element = row([
    link(formatNumber(revision), treeUrl({ ...route, revision, against: '' })),
    ['put ', describeValue(value, size)],
    ...authorAndTime,
    before ? link('Changes', treeUrl({ ...route, revision, against: before.revision })) : '',
  ])
  if (revision === selection.displayedVersion?.revision) element.ariaCurrent = 'true'
  return element
}

// The server sends only short values.
function describeValue(base64, size) {
  const text = base64 && plainText(bytesFromJson({ base64 }))
  if (!text) return createElement('span.muted', formatSize(size))
  const label = escapeBytes(text)
  return createElement('code', label, { title: label })
}

async function loadOlderVersions() {
  const { key, token } = selection
  try {
    const page = await fetchHistory(key, token)
    if (selection.key !== key || selection.token !== token) return
    Object.assign(selection, page, { versions: [...selection.versions, ...page.versions] })
    renderHistory()
    // The focused button disappears after the last page.
    if (!page.token) [...$('key-versions').querySelectorAll('a')].at(-1)?.focus()
  } catch (error) {
    setText($('key-error'), error.message)
  }
}

$('key-against').addEventListener('change', ({ target }) =>
  location.assign(treeUrl({ ...treeRoute(), against: target.value })),
)
$('key-versions').addEventListener(
  'click',
  ({ target }) => target.href && $('key-details').scrollIntoView({ block: 'nearest' }),
)
