// A client for food's wire protocol in Node.js. It follows the primary through failovers, and never executes a write
// twice. Copy it into your project. With Node.js 26, install its dependencies, and run it with a key file
// (../handbook/guides/applications.md#from-another-machine) and the addresses of all nodes:
//
//   npm install zeromq @msgpack/msgpack
//   node nodejs-client.js food.key n1:10001 n2:10001
//
// The example sets the key `lamp` to `on`, changes it to `off` unless somebody else has changed it meanwhile, and reads
// it back. It prints `off at revision`, followed by the key's revision.
//
// Your own code goes into the function `main`. Use `write` for writes, and `call` for reads, as the example does.
//
// - Pass keys and values as a `Buffer`, because food refuses strings.
// - Wait for each write to finish before you start the next.
// - If a write throws an error whose `unsure` property is true, it may have been executed.

const { readFileSync } = require("node:fs")
const { setTimeout: sleep } = require("node:timers/promises")
const { Dealer } = require("zeromq")
const { encode, decode } = require("@msgpack/msgpack")

const TIMEOUT_MS = 30_000 // for all attempts of a request. It must outlast a failover
const FIRST_WAIT_MS = 500 // for the reply to one attempt. The wait doubles, up to WAIT_MS_MAX
const WAIT_MS_MAX = 8000
const UNSURE = ["unanswered", "unknown", "no_quorum"] // after these, the request may have been executed

const [keyFile, ...endpoints] = process.argv.slice(2)
const keys = Object.fromEntries(readFileSync(keyFile, "utf8").split("\n").map((line) => line.split(" ")))

// --- One attempt ---

const sockets = {} // by endpoint
const waiting = new Map() // by request ID: the function that takes the reply
let lastId = 0

function connect(endpoint) {
  const socket = new Dealer({
    curveServerKey: keys["server-public-z85"],
    curvePublicKey: keys["client-public-z85"],
    curveSecretKey: keys["client-secret-z85"],
    linger: 0,
    immediate: true,
    sendTimeout: 100,
    connectTimeout: 1000,
    tcpKeepalive: 1,
    tcpKeepaliveIdle: 1,
    tcpKeepaliveInterval: 1,
    tcpMaxRetransmitTimeout: 5000,
  })
  socket.connect(`tcp://${endpoint}`)
  receive(socket)
  return socket
}

async function receive(socket) {
  for await (const [frame] of socket) {
    const [id, ...reply] = decode(frame)
    waiting.get(id)?.(reply)
  }
}

// Send a request once, under a new ID. Return [code, result], where the code may also be "unsent" or "unanswered".
async function attempt(endpoint, kind, body, waitMs) {
  const id = ++lastId
  const reply = new Promise((resolve) => waiting.set(id, resolve))
  try {
    sockets[endpoint] ??= connect(endpoint)
    await sockets[endpoint].send(encode([id, kind, body]))
    return await Promise.race([reply, sleep(waitMs, ["unanswered"])])
  } catch {
    return ["unsent"]
  } finally {
    waiting.delete(id)
  }
}

// --- Requests that follow the primary ---

let primary = endpoints[0] // only a guess, but a backup node replies with the primary's endpoint

// Ask all nodes for their role. If two claim to be the primary for a moment, the higher epoch is right.
async function findPrimary() {
  const replies = await Promise.all(
    endpoints.map(async (endpoint) => {
      const [code, info] = await attempt(endpoint, "i", null, 100)
      return { endpoint, code, info }
    }),
  )
  const claims = replies.filter(({ code, info }) => code === 0 && info.role === "primary")
  claims.sort((a, b) => b.info.epoch[0] - a.info.epoch[0])
  return claims[0]?.endpoint
}

// Send the same request until the primary replies, and return the result. An error's property `unsure` says whether
// the request may have been executed.
async function call(kind, body) {
  const deadline = Date.now() + TIMEOUT_MS
  let waitMs = FIRST_WAIT_MS
  let unsure = false
  while (Date.now() < deadline) {
    primary ??= await findPrimary()
    if (!primary) {
      await sleep(100)
      continue
    }
    const [code, result] = await attempt(primary, kind, body, Math.min(waitMs, deadline - Date.now()))
    if (code === 0) return result
    if (code === "not_primary") {
      primary = result.primary // undefined if that node knows no primary
    } else if (code === "busy") {
      await sleep(200)
    } else if (code === "unsent") {
      primary = undefined
    } else if (UNSURE.includes(code)) {
      unsure = true
      waitMs = Math.min(2 * waitMs, WAIT_MS_MAX)
      primary = undefined
    } else {
      throw Object.assign(new Error(`${code}: ${result.text}`), { ...result, code, unsure })
    }
    await sleep(20)
  }
  throw Object.assign(new Error(unsure ? "outcome unknown" : "no primary in time: not executed"), { unsure })
}

// --- Writes that are executed at most once ---

// food recognizes a repeated write by its session and its number within that session.
let session = 0
let lastNumber = 0 // of the last write that was executed
let abandonedSession = 0 // closed before the next write, so that its last write cannot take effect after that one

// Execute a write, and return its result. Wait for it to finish before you start the next one.
async function write(operation, ...args) {
  if (abandonedSession) {
    await call("w", encode([0, 0, 0, "close", abandonedSession]))
    abandonedSession = 0
  }
  if (!session) {
    session = await call("w", encode([0, 0, 0, "open"]))
    lastNumber = 0
  }
  try {
    const result = await call("w", encode([session, lastNumber + 1, lastNumber, operation, ...args]))
    lastNumber += 1
    return result
  } catch (error) {
    if (error.code === "compare") {
      lastNumber += 1 // it was executed, and found another revision
    } else if (error.unsure || error.code !== "no_space") {
      abandonedSession = session
      session = 0
    }
    throw error
  }
}

// --- Your program ---

async function main() {
  const lamp = Buffer.from("lamp") // keys and values must be Buffers, because food refuses msgpack's strings
  const revision = await write("put", lamp, Buffer.from("on"))
  await write("cas", lamp, revision, Buffer.from("off"))
  const [value, newRevision] = await call("r", ["get", lamp])
  console.log(Buffer.from(value).toString(), "at revision", newRevision)
  process.exit()
}

main()
