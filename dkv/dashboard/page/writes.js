// The forms that create, edit, delete and revert the selected key.
//
// Each write is conditional on the revision that was displayed when the form opened. A concurrent
// change therefore makes the write fail, even if the page already shows the newer value.

import { $, button, createElement, setText } from './elements.js'
import { fetchJson } from './requests.js'
import { keyUrl } from './route.js'
import { store } from './store.js'
import { treeRoute, treeUrl } from './tree.js'
import { prepareForEditing } from './values.js'
import { formatKey, formatNumber, parseKey, toBase64Url, toBinaryString } from './format.js'

let key = ''
let latestVersion = null // Null if the key does not exist.
let olderVersion = null // The older version on display, if any.
let expectedRevision = null // Null while no form is open.
let keyToCreate = null // The editor opens as soon as this key is known not to exist.

export function resetWriteControls (selectedKey) {
  key = selectedKey
  closeForm()
  showOutcome('')
  for (const id of ['edit', 'delete', 'revert']) $(id).hidden = true
}

export function updateWriteControls (latest, older) {
  latestVersion = latest
  olderVersion = older
  $('edit').textContent = latest ? 'Edit' : 'Create'
  $('edit').hidden = Boolean(older)
  $('delete').hidden = !latest || Boolean(older)
  $('revert').hidden = !older
  const hasConflict = expectedRevision !== null && expectedRevision !== (latest?.revision ?? 0)
  $('key').classList.toggle('conflict', hasConflict)
  if (keyToCreate === key && !latest) openEditor()
  keyToCreate = null
}

function openEditor () {
  const { isHex, text, parse } = prepareForEditing(latestVersion?.value ?? new Uint8Array())
  const area = createElement('textarea', [], { value: text, rows: 12, spellcheck: false, autocapitalize: 'off' })
  const label = createElement('label', [isHex ? 'New value, in hexadecimal' : 'New value', area])
  openForm('editing', label, 'Save', () => ['put', { value: btoa(toBinaryString(parse(area.value))) }])
  area.focus()
}

$('edit').addEventListener('click', openEditor)
$('delete').addEventListener('click', () => {
  const question = `Delete this key, as it is at revision ${formatNumber(latestVersion.revision)}?`
  openForm('deleting', createElement('p', question), 'Delete it', () => ['delete', {}])
})
$('revert').addEventListener('click', () => {
  const { revision } = olderVersion
  const question = `Put the value of revision ${formatNumber(revision)} again?`
  openForm('reverting', createElement('p', question), 'Revert', () => ['revert', { revision }])
})

// `buildRequest` returns the API endpoint and the fields of the request body.
function openForm (kind, content, action, buildRequest) {
  expectedRevision = latestVersion?.revision ?? 0
  const submit = createElement(kind === 'deleting' ? 'button.danger' : 'button.primary', action)
  const cancel = button('Cancel', () => finish(''))
  const form = createElement(`form.${kind}`, [content, createElement('div.buttons', [submit, cancel])])
  form.addEventListener('keydown', event => event.key === 'Enter' && (event.ctrlKey || event.metaKey) && submit.click())
  form.addEventListener('submit', async event => {
    event.preventDefault()
    if (form.ariaBusy === 'true') return
    form.ariaBusy = 'true'
    const submittedKey = key
    try {
      const message = await write(...buildRequest())
      if (key !== submittedKey) return
      if (!form.isConnected) return showOutcome(message) // Cancelling the form does not cancel the write.
      finish(message)
      if (treeRoute().key === key) location.assign(treeUrl({ ...treeRoute(), revision: '', against: '' }))
    } catch (error) {
      if (key === submittedKey) showOutcome(error.message, 'error')
    }
    form.ariaBusy = 'false'
  })
  showOutcome('')
  $('key-form').replaceChildren(form)
  submit.focus()
}

async function write (endpoint, fields) {
  const { revision } = await fetchJson(`api/${endpoint}`, {
    method: 'POST',
    headers: { 'Content-Type': 'application/json', 'X-Dkv-Token': store.token },
    body: JSON.stringify({ key: toBase64Url(key), expected: expectedRevision, ...fields })
  }).catch(error => {
    if (error.status < 500 || error.status === 503) throw error // The write definitely had no effect.
    throw new Error(`${error.message} It is not known whether the key was changed: look at its history. To try again is safe.`)
  })
  return revision ? `Saved as revision ${formatNumber(revision)}.` : 'Deleted.'
}

function closeForm () {
  expectedRevision = null
  $('key-form').replaceChildren()
  $('key').classList.remove('conflict')
}

function finish (message) {
  closeForm()
  showOutcome(message)
  $('key-name').focus()
}

function showOutcome (message, style = 'note') {
  setText($('key-outcome'), message)
  $('key-outcome').className = style
}

// Creating a key

$('new-name').addEventListener('focus', ({ target }) => { target.value ||= formatKey(treeRoute().prefix) })
$('new-key').addEventListener('submit', event => {
  event.preventDefault()
  keyToCreate = parseKey($('new-name').value)
  $('new-name').value = ''
  location.assign(keyUrl(keyToCreate))
})
