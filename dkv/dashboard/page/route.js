// The URL of a view: `#keys?key=config/db&revision=7`. It is in the fragment, which a browser never
// sends, so no proxy logs it.

import { named, unnamed } from './words.js'

const VIEWS = ['cluster', 'keys', 'leases', 'access']
const BYTES = ['prefix', 'from', 'key'] // these have names of keys, with the escapes of `named`

// The view and its parameters. A parameter that the URL lacks is empty.
export function here () {
  const [, view, query] = location.hash.match(/^#?([^?]*)\??(.*)/s)
  const given = new URLSearchParams(query)
  const route = { view: VIEWS.includes(view) ? view : VIEWS[0] }
  for (const name of ['author', 'all', 'revision', 'against']) route[name] = given.get(name) ?? ''
  for (const name of BYTES) route[name] = unnamed(given.get(name) ?? '')
  return route
}

export function urlOf ({ view, ...parameters }) {
  const query = Object.entries(parameters).filter(([, value]) => value).map(([name, value]) => (
    `${name}=${encodeURIComponent(BYTES.includes(name) ? named(value) : value).replaceAll('%2F', '/')}`
  ))
  return `#${view}${query.length ? '?' : ''}${query.join('&')}`
}

export const urlOfKey = key => urlOf({ view: 'keys', key })

// Go to a route without a new step for the browser's Back button.
export const replace = route => location.replace(urlOf(route))
