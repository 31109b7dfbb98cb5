// Creating, editing, deleting and reverting the open key, if the dashboard allows writes.
//
// Each write names the revision that the page showed when the user began it. So it is refused if
// the key has changed since, even though the page shows the newer value by then.

import { $, button, make, say } from './elements.js'
import { ask } from './requests.js'
import { urlOfKey } from './route.js'
import { store } from './store.js'
import { place, urlAt } from './tree.js'
import { editable } from './values.js'
import { base64, binary, count, named, unnamed } from './words.js'

let key = ''
let present = null // the key's present version; null: it is absent
let earlier = null // the earlier version that is shown, if any
let expected = null // the revision on which the open form is based; null: no form is open
let toCreate = null // a key whose form opens as soon as it is read

export function startOver (opened) {
  key = opened
  close()
  tell('')
  for (const id of ['edit', 'delete', 'revert']) $(id).hidden = true
}

export function offerWrites (now, old) {
  [present, earlier] = [now, old]
  $('edit').textContent = now ? 'Edit' : 'Create'
  $('edit').hidden = Boolean(old)
  $('delete').hidden = !now || Boolean(old)
  $('revert').hidden = !old
  const isOvertaken = expected !== null && expected !== (now?.revision ?? 0)
  $('key').classList.toggle('overtaken', isOvertaken)
  if (toCreate === key && !now) edit()
  toCreate = null
}

function edit () {
  const { isHex, text, read } = editable(present?.value ?? new Uint8Array())
  const area = make('textarea', [], { value: text, rows: 12, spellcheck: false, autocapitalize: 'off' })
  const label = make('label', [isHex ? 'New value, in hexadecimal' : 'New value', area])
  open('editing', label, 'Save', () => ['put', { value: btoa(binary(read(area.value))) }])
  area.focus()
}

$('edit').addEventListener('click', edit)
$('delete').addEventListener('click', () => {
  const question = `Delete this key, as it is at revision ${count(present.revision)}?`
  open('deleting', make('p', question), 'Delete it', () => ['delete', {}])
})
$('revert').addEventListener('click', () => {
  const { revision } = earlier
  open('reverting', make('p', `Put the value of revision ${count(revision)} again?`), 'Revert', () => ['revert', { revision }])
})

// `request` returns what to ask for, and its arguments.
function open (kind, content, action, request) {
  expected = present?.revision ?? 0
  const submit = make(kind === 'deleting' ? 'button.danger' : 'button.first', action)
  const cancel = button('Cancel', () => finish(''))
  const form = make(`form.${kind}`, [content, make('div.buttons', [submit, cancel])])
  form.addEventListener('keydown', event => event.key === 'Enter' && (event.ctrlKey || event.metaKey) && submit.click())
  form.addEventListener('submit', async event => {
    event.preventDefault()
    if (form.ariaBusy === 'true') return
    form.ariaBusy = 'true'
    const written = key
    try {
      const words = await write(...request())
      if (key !== written) return
      if (!form.isConnected) return tell(words) // to cancel the form does not stop its write
      finish(words)
      if (place().key === key) location.assign(urlAt({ ...place(), revision: '', against: '' }))
    } catch (error) {
      if (key === written) tell(error.message, 'trouble')
    }
    form.ariaBusy = 'false'
  })
  tell('')
  $('key-form').replaceChildren(form)
  submit.focus()
}

async function write (what, fields) {
  const { revision } = await ask(`api/${what}`, {
    method: 'POST',
    headers: { 'Content-Type': 'application/json', 'X-Dkv-Token': store.token },
    body: JSON.stringify({ key: base64(key), expected, ...fields })
  }).catch(error => {
    if (error.status < 500 || error.status === 503) throw error // it was refused
    throw new Error(`${error.message} It is not known whether the key was changed: look at its history. To try again is safe.`)
  })
  return revision ? `Saved as revision ${count(revision)}.` : 'Deleted.'
}

function close () {
  expected = null
  $('key-form').replaceChildren()
  $('key').classList.remove('overtaken')
}

function finish (words) {
  close()
  tell(words)
  $('key-name').focus()
}

function tell (words, style = 'note') {
  say($('key-outcome'), words)
  $('key-outcome').className = style
}

// -- a new key -----------------------------------------------------------------------------------
$('new-name').addEventListener('focus', ({ target }) => { target.value ||= named(place().prefix) })
$('new-key').addEventListener('submit', event => {
  event.preventDefault()
  toCreate = unnamed($('new-name').value)
  $('new-name').value = ''
  location.assign(urlOfKey(toCreate))
})
