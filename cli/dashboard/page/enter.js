// The form keeps what was typed for the page. The dashboard then says whether it is the secret.

import { keepSecret } from './requests.js'

document.forms[0].addEventListener('submit', event => keepSecret(event.target.secret.value))
