// An OpenID Connect provider that issues RS256 access tokens with Temporal's `permissions` claim.
//
// usage: node provider.mjs PORT CERT KEY, with the secret of the client "worker" in OIDC_CLIENT_SECRET.
import { generateKeyPairSync } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:https';
import Provider from 'oidc-provider';

const [port, cert, key] = process.argv.slice(2);
const { privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });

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
  ],
  features: {
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      defaultResource: () => 'urn:bristlecone',
      getResourceServerInfo: () => ({ audience: 'bristlecone', scope: '', accessTokenFormat: 'jwt' }),
    },
  },
  ttl: { ClientCredentials: 3600 },
  extraTokenClaims: () => ({ permissions: ['default:write'] }),
});

createServer({ cert: readFileSync(cert), key: readFileSync(key) }, provider.callback()).listen(port, '127.0.0.1');
