// Unsaved edits, and the banner that links to those that are not on display.
//
// Values may be secrets, so drafts never go to the browser's storage. Instead, the browser asks
// before it leaves the page.

import { $, createElement, link, updateChildren } from './elements.js'
import { formatKey } from './format.js'
import { currentRoute, keyUrl } from './route.js'

const drafts = new Map() // The editor's form, by key.

export const findDraft = key => drafts.get(key)

export function keepDraft(form) {
  drafts.set(form.key, form)
}

export function dropDraft(form) {
  if (findDraft(form.key) !== form) return // A slow save must not drop a later draft.
  drafts.delete(form.key)
  renderBanner()
}

function renderBanner() {
  const { view, key: selectedKey } = currentRoute()
  const keys = [...drafts.keys()].filter(key => view !== 'keys' || key !== selectedKey)
  $('drafts').hidden = !keys.length
  updateChildren($('drafts'), [
    createElement('span', keys.length === 1 ? 'Unsaved edit:' : 'Unsaved edits:'),
    ...keys.map(key => link(formatKey(key), keyUrl(key))),
  ])
}

addEventListener('hashchange', renderBanner)
addEventListener('beforeunload', event => {
  if (drafts.size) event.preventDefault()
})
