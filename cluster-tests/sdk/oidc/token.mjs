// Prints an access token for the client "worker" of provider.mjs.
//
// usage: node token.mjs ISSUER, with the client's secret in OIDC_CLIENT_SECRET.
const secret = encodeURIComponent(process.env.OIDC_CLIENT_SECRET);
const response = await fetch(`${process.argv[2]}/token`, {
  method: 'POST',
  headers: { authorization: `Basic ${btoa(`worker:${secret}`)}` },
  body: new URLSearchParams({ grant_type: 'client_credentials' }),
});
if (!response.ok) throw new Error(await response.text());
console.log((await response.json()).access_token);
