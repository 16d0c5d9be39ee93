// Runs one scenario in the bucket of the same name: node sdk.mjs SCENARIO

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { Readable } from "node:stream";

import { GetObjectCommand, PutObjectCommand, S3 } from "@aws-sdk/client-s3";
import { Upload } from "@aws-sdk/lib-storage";
import { getSignedUrl } from "@aws-sdk/s3-request-presigner";

const MIB = 1 << 20;
const Bucket = process.argv[2];
const Key = "a folder/사진 +&%.bin";
const client = new S3({ forcePathStyle: true });

/** Pseudo-random bytes that depend only on their length. */
const bytes = (outputLength) => createHash("shake128", { outputLength }).update(String(outputLength)).digest();

async function assertStored(expected, options = {}) {
  const response = await client.getObject({ Bucket, Key, ...options });
  assert.ok(expected.equals(await response.Body.transformToByteArray()), "the stored bytes differ");
  return response;
}

const scenarios = {
  /** The SDK sends a stream as `aws-chunked`, with a trailing checksum. */
  async streams() {
    const data = bytes(MIB + 1);
    const Body = Readable.from([data.subarray(0, 70_000), data.subarray(70_000)]);
    await client.putObject({ Bucket, Key, Body, ContentLength: data.length });
    assert.ok((await assertStored(data)).ChecksumCRC32);
    assert.deepEqual((await client.listObjectsV2({ Bucket })).Contents.map((entry) => entry.Key), [Key]);
  },

  async multipart() {
    const data = bytes(11 * MIB);
    const done = await new Upload({ client, params: { Bucket, Key, Body: Readable.from([data]) } }).done();
    assert.match(done.ETag, /-3"$/);
    await assertStored(data);
    await assertStored(data.subarray(5 * MIB - 2, 5 * MIB + 2), { Range: `bytes=${5 * MIB - 2}-${5 * MIB + 1}` });
  },

  async presigned() {
    const data = bytes(1000);
    // By default the SDK would put the checksum of an empty body into the URL.
    const signer = new S3({ forcePathStyle: true, requestChecksumCalculation: "WHEN_REQUIRED" });
    const put = await getSignedUrl(signer, new PutObjectCommand({ Bucket, Key }));
    assert.equal((await fetch(put, { method: "PUT", body: data })).status, 200);
    const get = await getSignedUrl(client, new GetObjectCommand({ Bucket, Key }));
    assert.deepEqual(Buffer.from(await (await fetch(get)).arrayBuffer()), data);
    assert.equal((await fetch(get, { method: "DELETE" })).status, 403);
  },

  async encryption() {
    const data = bytes(6 * MIB);
    const upload = (options) => new Upload({ client, params: { Bucket, Key, Body: data, ...options } }).done();
    for (const ServerSideEncryption of ["AES256", "aws:kms"]) {
      await upload({ ServerSideEncryption });
      assert.equal((await assertStored(data)).ServerSideEncryption, ServerSideEncryption);
    }
    const customer = { SSECustomerAlgorithm: "AES256", SSECustomerKey: bytes(32) };
    await upload(customer);
    await assertStored(data, customer);
    await assert.rejects(client.getObject({ Bucket, Key }), { name: "InvalidRequest" });
  },
};

await scenarios[Bucket]();
