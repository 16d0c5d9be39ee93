// The npm package oidc-provider on a free port. It prints its issuer, and then reads its clients from standard input.

import { createServer } from "node:http";
import { once } from "node:events";
import { json } from "node:stream/consumers";
import Provider from "../../dashboard/node_modules/oidc-provider/lib/index.js";

const GROUPS = { ada: ["devs"], bob: ["sales"] };
const FORM = `<form><label>Account <input name="account"></label>
  <button name="step" value="allow">Allow</button><button name="step" value="deny">Deny</button></form>`;

const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
// To a browser this is another site than the dashboard's 127.0.0.1.
const issuer = `http://localhost:${server.address().port}`;
console.log(issuer);

const provider = new Provider(issuer, {
  clients: await json(process.stdin),
  pkce: { required: () => true },
  claims: { email: ["email"], profile: ["groups"] },
  conformIdTokenClaims: false,
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, email: `${sub}@example.org`, groups: GROUPS[sub] }) }),
  // The package's own pages load fonts from the internet.
  features: { devInteractions: { enabled: false } },
  renderError: (context, error) => (context.body = error),
});

async function interact(request, response) {
  const query = new URL(request.url, issuer).searchParams;
  if (!query.has("step")) return response.setHeader("content-type", "text/html").end(FORM);
  if (query.get("step") === "deny") {
    return provider.interactionFinished(request, response, { error: "access_denied", error_description: "<xss> said no" });
  }
  const { params } = await provider.interactionDetails(request, response);
  const accountId = query.get("account");
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  return provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

const serve = provider.callback();
server.on("request", (request, response) => (request.url.startsWith("/interaction/") ? interact : serve)(request, response));
console.log("ready");
