// An OpenID Connect provider that issues RS256 access tokens with Temporal's `permissions` claim.
//
// usage: node provider.mjs PORT CERT KEY, with the secret of the client "worker" in OIDC_CLIENT_SECRET.
//
// With OIDC_REDIRECT_URI, there is also the client "console", with the same secret. Its users sign in with any name
// and password. They can read the namespace `default`, and the user "many" can read 400 more.
import { generateKeyPairSync } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:https';
import Provider from 'oidc-provider';

const [port, cert, key] = process.argv.slice(2);
const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });

const redirectUri = process.env.OIDC_REDIRECT_URI;
const consoleClient = {
  client_id: 'console',
  client_secret: process.env.OIDC_CLIENT_SECRET,
  redirect_uris: [redirectUri],
};

function permissionsOf(user) {
  const others = Array.from({ length: user === 'many' ? 400 : 0 }, (_, number) => `team-${number}:read`);
  return ['default:read', ...others];
}

const provider = new Provider(`https://127.0.0.1:${port}`, {
  jwks: { keys: [privateKey.export({ format: 'jwk' })] },
  clients: [
    {
      client_id: 'worker',
      client_secret: process.env.OIDC_CLIENT_SECRET,
      grant_types: ['client_credentials'],
      redirect_uris: [],
      response_types: [],
    },
    ...(redirectUri ? [consoleClient] : []),
  ],
  pkce: { required: () => true },
  claims: { openid: ['sub', 'permissions'] },
  findAccount: (_, user) => ({ accountId: user, claims: () => ({ sub: user, permissions: permissionsOf(user) }) }),
  features: {
    devInteractions: { enabled: Boolean(redirectUri) },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      defaultResource: () => 'urn:bristlecone',
      getResourceServerInfo: () => ({ audience: 'bristlecone', scope: '', accessTokenFormat: 'jwt' }),
    },
  },
  ttl: { ClientCredentials: 3600 },
  extraTokenClaims: (_, { accountId }) => ({ permissions: accountId ? permissionsOf(accountId) : ['default:write'] }),
});

createServer({ cert: readFileSync(cert), key: readFileSync(key) }, provider.callback()).listen(port, '127.0.0.1');
