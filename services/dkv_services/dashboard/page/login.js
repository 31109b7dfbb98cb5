// The login form stores the secret in the browser. The server then checks the secret and redirects.

import { saveSecret } from './requests.js'

document.forms[0].addEventListener('submit', event => saveSecret(event.target.secret.value))

// Browsers keep the fragment across the redirect, so the requested view opens after the login.
if (location.hash !== '#wrong') document.forms[0].action += location.hash
