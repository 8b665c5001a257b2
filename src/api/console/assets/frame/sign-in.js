// The sign-in page. It is shown at the requested URL, so signing in leads to the page that the user asked for.

import { session, signIn } from '../lib/api.js';
import { h, replace } from '../lib/dom.js';
import { href } from '../lib/router.js';
import { button, errorText, field, notice, setTitle } from '../lib/ui.js';

/**
 * Returns the page. `expired` says that the user had a session.
 * @param {{expired: boolean, onSignedIn: () => void}} options
 */
export function signInPage({ expired, onSignedIn }) {
  const { sso, reason } = session();
  const problem = h('div', { role: 'alert' },
    (expired || reason) && notice('warning', 'Your session has ended. Sign in again to continue.',
      reason && h('div', { class: 'hint' }, errorText(reason))));
  const submit = button('Sign in', { type: 'submit', kind: sso ? null : 'primary' });
  /** @param {SubmitEvent & {currentTarget: {elements: {credential: HTMLInputElement}}}} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    if (submit.ariaBusy) return;
    submit.ariaBusy = 'true';
    try {
      if (!(await signIn(event.currentTarget.elements.credential.value.trim())).signedIn) {
        throw new Error('The browser did not keep the session. Allow cookies for this site.');
      }
      onSignedIn();
    } catch (error) {
      replace(problem, notice('danger', h('strong', null, 'Could not sign in: '), errorText(error)));
    }
    submit.ariaBusy = null;
  };
  setTitle('Sign in');
  return h('main', { class: 'sign-in' }, h('form', { class: 'card stack', onsubmit },
    h('img', { src: 'assets/icon.svg', alt: '' }),
    h('h1', null, 'Sign in to Bristlecone'),
    problem,
    sso && [ssoLink(), h('p', { class: 'hint divider' }, 'or')],
    field({
      name: 'credential', label: 'Key or token', type: 'password', required: true,
      help: ['An API key, an admin key or a JWT. An administrator creates keys with ',
        h('code', { class: 'nowrap' }, 'bristlecone auth key create'), '.'],
    }),
    submit));
}

// `target` makes the router leave this link to the browser.
function ssoLink() {
  const url = href('console', 'sso', { return: location.pathname + location.search });
  return h('a', { class: 'button primary', href: url, target: '_self' }, 'Continue with single sign-on');
}
