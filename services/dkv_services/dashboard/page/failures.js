// Contain rendering errors, so that one bad record or part cannot blank the rest of the page.

import { $, setText } from './elements.js'

const MAX_RECORD_CHARACTERS = 300
const errorsByPart = new Map()

// Run `render`. If it throws, a banner names the part until it renders again.
export function renderPart(name, render) {
  try {
    render()
    if (!errorsByPart.delete(name)) return
  } catch (error) {
    if (!errorsByPart.has(name)) console.error(error)
    errorsByPart.set(name, error)
  }
  const messages = [...errorsByPart].map(([part, error]) => `Cannot display ${part} (${error}).`)
  setText($('render-error'), messages.join(' '))
  $('render-error').hidden = !messages.length
}

// Return `render(record)`. If that throws, return `renderText` of the error and the raw record.
export function renderRecord(record, render, renderText) {
  try {
    return render(record)
  } catch (error) {
    const json = JSON.stringify(record)
    const ellipsis = json.length > MAX_RECORD_CHARACTERS ? '…' : ''
    return renderText(`Cannot display ${json.slice(0, MAX_RECORD_CHARACTERS)}${ellipsis} (${error})`)
  }
}
