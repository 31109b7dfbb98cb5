// The form keeps what was typed for the page. The dashboard then says whether it is the secret.

import { keepSecret } from './requests.js'

document.forms[0].addEventListener('submit', event => keepSecret(event.target.secret.value))

// The redirect after the form keeps this fragment, so the view that was asked for opens.
if (location.hash !== '#wrong') document.forms[0].action += location.hash
