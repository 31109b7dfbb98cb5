// The forms that create, edit, delete and revert the selected key.
//
// Each write is conditional on the revision that was displayed when the form opened. A concurrent
// change therefore makes the write fail, even if the page already shows the newer value.
//
// A form is { key, expectedRevision, element, errorMessage }. An editor with changed text is also a
// draft: it outlives the selection, and returns with its key.

import { dropDraft, findDraft, keepDraft } from './drafts.js'
import { $, button, createElement, setText } from './elements.js'
import { formatKey, formatNumber, parseKey, toBase64Url, toBinaryString } from './format.js'
import { fetchJson } from './requests.js'
import { keyUrl } from './route.js'
import { store } from './store.js'
import { treeRoute, treeUrl } from './tree.js'
import { findJsonError, prepareForEditing } from './values.js'

let key = ''
let latestVersion = null // Null if the key does not exist.
let olderVersion = null // The older version on display, if any.
let currentForm = null
let keyToCreate = null // The editor opens as soon as this key is known not to exist.

export function resetWriteControls(selectedKey) {
  key = selectedKey
  showForm(findDraft(key) ?? null)
  for (const id of ['edit', 'delete', 'revert']) $(id).hidden = true
}

export function updateWriteControls(latest, older) {
  latestVersion = latest
  olderVersion = older
  $('edit').textContent = latest ? 'Edit' : 'Create'
  $('edit').hidden = Boolean(older)
  $('delete').hidden = !latest || Boolean(older)
  $('revert').hidden = !older
  const hasConflict = currentForm !== null && currentForm.expectedRevision !== (latest?.revision ?? 0)
  $('key').classList.toggle('conflict', hasConflict)
  if (keyToCreate === key && !latest && !currentForm) openEditor()
  keyToCreate = null
}

function openEditor() {
  const { isHex, text, parse } = prepareForEditing(latestVersion?.value ?? new Uint8Array())
  const area = createElement('textarea', [], { value: text, rows: 12, spellcheck: false, autocapitalize: 'off' })
  const label = createElement('label', [isHex ? 'New value (hexadecimal)' : 'New value', area])
  const wasJson = holdsJson(latestVersion)
  const warning = createElement('div.warning', [], { role: 'alert' })
  // Confirming takes a separate button, so that a double click on Save cannot skip the warning.
  const saveAnyway = createElement('button', 'Save anyway')
  const form = openForm('editing', label, 'Save', submitter => {
    const value = parse(area.value)
    const jsonError = wasJson && submitter !== saveAnyway && findJsonError(value)
    if (!jsonError) return ['put', { value: btoa(toBinaryString(value)) }]
    const message = 'The new value is not valid JSON. Applications that read this key may fail to parse it.'
    warning.replaceChildren(createElement('p', message), createElement('code', jsonError), saveAnyway)
    warning.scrollIntoView({ block: 'nearest' })
    return null
  })
  const origin = latestVersion ? `edit of revision ${formatNumber(latestVersion.revision)}` : 'new key'
  const unsavedNote = createElement('span.has-warning', `Unsaved ${origin}`, { hidden: true })
  const buttons = form.element.querySelector('.buttons')
  const cancel = buttons.lastChild
  buttons.append(unsavedNote)
  form.element.append(warning)
  const initialText = area.value // Unlike `text`, this has normalized line endings.
  area.addEventListener('input', () => {
    warning.replaceChildren()
    const isChanged = area.value !== initialText
    if (isChanged) keepDraft(form)
    else dropDraft(form)
    unsavedNote.hidden = !isChanged
    setText(cancel, isChanged ? 'Discard edit' : 'Cancel')
  })
  area.focus()
}

const holdsJson = version => Boolean(version) && !findJsonError(version.value)

$('edit').addEventListener('click', openEditor)
$('delete').addEventListener('click', () => {
  const question = `Delete this key (revision ${formatNumber(latestVersion.revision)})?`
  openForm('deleting', createElement('p', question), 'Delete key', () => ['delete', {}])
})
$('revert').addEventListener('click', () => {
  const { revision } = olderVersion
  const jsonNote = holdsJson(latestVersion) && !holdsJson(olderVersion) ? ' That value is not valid JSON.' : ''
  const question = `Revert to the value from revision ${formatNumber(revision)}?${jsonNote}`
  openForm('reverting', createElement('p', question), 'Revert', () => ['revert', { revision }])
})

// `buildRequest` receives the button that was pressed. It returns the API endpoint and the fields of
// the request body, or null to keep the form open without writing.
function openForm(kind, content, action, buildRequest) {
  const submit = createElement(kind === 'deleting' ? 'button.danger' : 'button.primary', action)
  const cancel = button('Cancel', () => closeForm(form, ''))
  const element = createElement(`form.${kind}`, [content, createElement('div.buttons', [submit, cancel])])
  const form = { key, expectedRevision: latestVersion?.revision ?? 0, element, errorMessage: '' }
  element.addEventListener('keydown', event => {
    if (event.key === 'Enter' && (event.ctrlKey || event.metaKey)) submit.click()
  })
  element.addEventListener('submit', event => {
    event.preventDefault()
    if (element.ariaBusy !== 'true') submitForm(form, () => buildRequest(event.submitter))
  })
  showForm(form)
  submit.focus()
  return form
}

// Neither cancelling the form nor selecting another key cancels its write.
async function submitForm(form, buildRequest) {
  setBusy(form, true)
  try {
    const request = buildRequest()
    if (!request) return
    const message = await write(form, ...request)
    if (form === currentForm && treeRoute().key === key) {
      location.assign(treeUrl({ ...treeRoute(), revision: '', against: '' }))
    }
    closeForm(form, message)
  } catch (error) {
    form.errorMessage = error.message
    if (form.key === key) showOutcome(error.message, 'error')
  } finally {
    setBusy(form, false)
  }
}

// Text that is typed during a save would be lost when the form closes.
function setBusy({ element }, isBusy) {
  element.ariaBusy = String(isBusy)
  for (const area of element.querySelectorAll('textarea')) area.readOnly = isBusy
}

async function write(form, endpoint, fields) {
  const { revision } = await fetchJson(`api/${endpoint}`, {
    method: 'POST',
    headers: { 'Content-Type': 'application/json', 'X-Dkv-Token': store.token },
    body: JSON.stringify({ key: toBase64Url(form.key), expected: form.expectedRevision, ...fields }),
  }).catch(error => {
    if (error.status < 500 || error.status === 503) throw error // The write definitely had no effect.
    throw new Error(
      `${error.message} The change may or may not have been applied; check the key's history. It is safe to retry.`,
    )
  })
  return revision ? `Saved as revision ${formatNumber(revision)}.` : 'Deleted.'
}

function showForm(form) {
  currentForm = form
  $('key-form').replaceChildren(form?.element ?? '')
  $('key').classList.remove('conflict')
  showOutcome(form?.errorMessage ?? '', 'error')
}

function closeForm(form, message) {
  dropDraft(form)
  if (form === currentForm) {
    showForm(null)
    $('key-name').focus()
  }
  if (form.key === key) showOutcome(message)
}

function showOutcome(message, style = 'note') {
  setText($('key-outcome'), message)
  $('key-outcome').className = style
}

// Creating a key

$('new-name').addEventListener('focus', ({ target }) => {
  target.value ||= formatKey(treeRoute().prefix)
})
$('new-key').addEventListener('submit', event => {
  event.preventDefault()
  keyToCreate = parseKey($('new-name').value)
  $('new-name').value = ''
  location.assign(keyUrl(keyToCreate))
})
