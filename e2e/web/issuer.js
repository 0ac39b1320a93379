// OpenID Connect issuer with one client and one user, who is always logged in. An invalid request fails the test.

import assert from "node:assert/strict";
import { createHash, generateKeyPairSync, randomUUID, sign } from "node:crypto";
import { once } from "node:events";
import https from "node:https";
import { text } from "node:stream/consumers";

const ISSUER = "https://127.0.0.1:8005";
/** Lifetime of an ID token. `orlop ui serve` renews it after a quarter. */
const TOKEN_SECONDS = 30;

export class Issuer {
  /** Claims that are added to the next ID tokens. */
  claims = {};
  /** Parameters that are added to the next redirects to the client. */
  redirect = {};
  /** Responses of the token endpoint. */
  issued = [];
  #keys = generateKeyPairSync("rsa", { modulusLength: 2048 });
  /** Authorization requests by their unused code or refresh token. */
  #grants = new Map();

  /** `client` has an `id`, a `secret`, a `redirectUri` and a `scope`. */
  constructor(client) {
    this.client = client;
  }

  async listen(tls) {
    const server = https.createServer(tls, async (request, response) => {
      const { pathname, searchParams } = new URL(request.url, ISSUER);
      const params = Object.fromEntries([...searchParams, ...new URLSearchParams(await text(request))]);
      const json = (body) => response.setHeader("content-type", "application/json").end(JSON.stringify(body));
      if (pathname === "/authorize") return response.writeHead(302, { location: this.#authorize(params) }).end();
      if (pathname === "/token") return json(this.#token(params, request.headers));
      if (pathname === "/keys")
        return json({ keys: [{ ...this.#keys.publicKey.export({ format: "jwk" }), kid: "1" }] });
      assert.equal(pathname, "/.well-known/openid-configuration");
      json({
        issuer: ISSUER,
        authorization_endpoint: `${ISSUER}/authorize`,
        token_endpoint: `${ISSUER}/token`,
        jwks_uri: `${ISSUER}/keys`,
      });
    });
    await once(server.listen(new URL(ISSUER).port, "127.0.0.1"), "listening");
  }

  idToken(nonce) {
    const iat = Math.floor(Date.now() / 1000);
    const claims = {
      iss: ISSUER,
      aud: this.client.id,
      sub: "ada",
      iat,
      exp: iat + TOKEN_SECONDS,
      nonce,
      ...this.claims,
    };
    const encode = (part) => Buffer.from(JSON.stringify(part)).toString("base64url");
    const content = `${encode({ alg: "RS256", kid: "1" })}.${encode(claims)}`;
    return `${content}.${sign("sha256", Buffer.from(content), this.#keys.privateKey).toString("base64url")}`;
  }

  #grant(request) {
    const secret = randomUUID();
    this.#grants.set(secret, request);
    return secret;
  }

  #authorize(params) {
    const { id, redirectUri, scope } = this.client;
    assert.deepEqual([params.client_id, params.redirect_uri, params.scope], [id, redirectUri, scope]);
    assert.deepEqual([params.response_type, params.code_challenge_method], ["code", "S256"]);
    return `${redirectUri}?${new URLSearchParams({ code: this.#grant(params), state: params.state, ...this.redirect })}`;
  }

  #token(params, { authorization }) {
    assert.equal(authorization, `Basic ${btoa(`${this.client.id}:${encodeURIComponent(this.client.secret)}`)}`);
    const secret = { authorization_code: params.code, refresh_token: params.refresh_token }[params.grant_type];
    const request = this.#grants.get(secret);
    assert.ok(this.#grants.delete(secret), `the ${params.grant_type} is unknown or has been used`);
    if (params.code) {
      assert.equal(createHash("sha256").update(params.code_verifier).digest("base64url"), request.code_challenge);
      assert.equal(params.redirect_uri, request.redirect_uri);
    }
    this.issued.push({ id_token: this.idToken(request.nonce), refresh_token: this.#grant(request) });
    return this.issued.at(-1);
  }
}
