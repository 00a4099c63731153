-- The JSON probe of the kinds suite. tests/kinds/probes.py describes its arguments and output.
--
-- Like Apache APISIX, it keeps revisions as Lua numbers and encodes them with lua-cjson, which prints 14 digits.

local json = require("cjson")
local base64 = require("mime").b64
local socket = require("socket")

local INTERVAL_SECONDS = 0.2
-- Longer than the request timeout of either store, because a JSON request carries no deadline.
local TIMEOUT_SECONDS = 10
local LEASE_SECONDS = 6
local POLL_SECONDS = 0.02
local UNKNOWN, DEADLINE_EXCEEDED, UNAVAILABLE = 2, 4, 14

local endpoints, prefix = {}, arg[2]
for host, port in arg[1]:gmatch("//([^:]+):(%d+)") do
  table.insert(endpoints, { host = host, port = port })
end

local function report(...)
  local line = table.concat({ string.format("%.0f", socket.gettime() * 1000), ... }, " "):gsub("%s+", " ")
  io.stdout:write(line, "\n")
  io.stdout:flush()
end

local largest = {}

-- The gateway sends 64-bit numbers as strings.
local function observe_numbers(field, value)
  if type(value) == "table" then
    for name, child in pairs(value) do
      observe_numbers(name, child)
    end
  elseif tostring(value):match("^-?%d+$") and math.abs(value) > (largest[field] or 0) then
    largest[field] = math.abs(value)
    report("number", field, value)
  end
end

local function sleep(seconds)
  local deadline = socket.gettime() + seconds
  while socket.gettime() < deadline do
    coroutine.yield()
  end
end

-- An HTTP/1.1 connection that is kept between requests. After an error, it moves to the next endpoint.
-- Its methods yield while they wait, and throw a table with a gRPC code and a message.
local Connection = {}
Connection.__index = Connection

function Connection.new()
  return setmetatable({ index = 1 }, Connection)
end

function Connection:close()
  if self.socket then
    self.socket:close()
    self.socket = nil
  end
end

local function fail(problem)
  error({ code = problem == "timeout" and DEADLINE_EXCEEDED or UNAVAILABLE, message = "socket: " .. problem })
end

-- Returns a line, or the given number of bytes.
function Connection:receive(pattern)
  local data, problem, partial = self.socket:receive(pattern)
  while problem == "timeout" and socket.gettime() < self.deadline do
    coroutine.yield()
    data, problem, partial = self.socket:receive(pattern, partial)
  end
  return data or fail(problem)
end

-- Sends a request, and returns the status and the headers of the response.
function Connection:post(path, request, timeout)
  local endpoint, body = endpoints[self.index], json.encode(request)
  if not self.socket then
    local connected, problem = socket.connect(endpoint.host, endpoint.port)
    self.socket = connected or fail(problem)
    self.socket:settimeout(0)
  end
  self.deadline = socket.gettime() + timeout
  local format = "POST /v3/%s HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n\r\n%s"
  local is_sent, problem = self.socket:send(format:format(path, endpoint.host, #body, body))
  if not is_sent then
    fail(problem)
  end
  local status, headers = tonumber(self:receive("*l"):match(" (%d+)")), {}
  while true do
    local name, value = self:receive("*l"):lower():match("^(.-): *(.*)")
    if not name then
      return status, headers
    end
    headers[name] = value
  end
end

-- Returns an iterator over the parts of a body.
function Connection:parts(headers)
  local length = headers["content-length"]
  return function()
    if length then
      local part = length ~= 0 and self:receive(tonumber(length)) or nil
      length = 0
      return part
    end
    local size = tonumber(self:receive("*l"), 16)
    local part = self:receive(size + 2):sub(1, size)
    return size > 0 and part or nil
  end
end

local function decode(status, text)
  local is_json, message = pcall(json.decode, text)
  if not is_json then
    error({ code = UNKNOWN, message = ("HTTP %d without JSON: %s"):format(status, text) })
  end
  local problem = message.error or (status ~= 200 and message)
  if problem then
    if status ~= 200 then
      report("http", status, problem.code)
    end
    error(problem)
  end
  observe_numbers("", message)
  return message.result or message
end

-- Sends a request, and passes each message of the response to `handle` until that returns true.
function Connection:exchange(path, request, timeout, handle)
  local status, headers = self:post(path, request, timeout)
  local pending = ""
  for part in self:parts(headers) do
    pending = pending .. part
    while status == 200 and pending:find("\n") do
      local line
      line, pending = pending:match("^(.-)\n(.*)")
      if handle(decode(status, line)) then
        return self:close()
      end
    end
  end
  if pending ~= "" or status ~= 200 then
    handle(decode(status, pending))
  end
  if headers.connection == "close" then
    self:close()
  end
end

-- Like `exchange`, but reports an error after the words `verb` and `subject`. Returns whether there was none.
function Connection:try(verb, subject, ...)
  local is_ok, problem = pcall(self.exchange, self, ...)
  if not is_ok then
    assert(type(problem) == "table", problem)
    report(verb, subject, problem.code, problem.message)
    self:close()
    self.index = self.index % #endpoints + 1
  end
  return is_ok
end

function Connection:call(subject, path, request)
  local response
  local function keep(message)
    response = message
  end
  if self:try("failed", subject, path, request, TIMEOUT_SECONDS, keep) and not response then
    report("status", subject, 0)
  end
  return response
end

-- Writes the key, and then compares its revision with that of the write.
local function write(connection)
  local key = base64(prefix .. "busy")
  local written = connection:call("write", "kv/put", { key = key, value = base64("value") })
  if not written then
    return
  end
  local revision = written.header.revision
  local outcome = connection:call("write", "kv/txn", {
    compare = { { key = key, target = "MOD", result = "EQUAL", mod_revision = tonumber(revision) } },
    success = { { request_put = { key = key, value = base64("swapped") } } },
    failure = { { request_range = { key = key } } },
  })
  if outcome then
    report("ok", "write")
    -- The compare may also fail because an earlier write that timed out has been applied since.
    local current = not outcome.succeeded and outcome.responses[1].response_range.kvs
    if current and current[1].mod_revision == revision then
      report("wrong-compare")
    end
  end
end

local function read(connection)
  if connection:call("read", "kv/range", { key = base64(prefix .. "busy") }) then
    report("ok", "read")
  end
end

local function watcher(name)
  local create = { key = base64(prefix .. name), progress_notify = name == "progress" }
  return function(connection)
    local is_canceled = false
    local function handle(response)
      if response.canceled then
        is_canceled = true
        create.start_revision = nil
        local is_created, is_compacted = response.created == true, response.compact_revision ~= nil
        report("canceled", tostring(is_created), tostring(is_compacted), response.cancel_reason or "")
      elseif response.created then
        create.start_revision = create.start_revision or response.header.revision + 1
      elseif response.events then
        report("ok", name)
        create.start_revision = response.events[#response.events].kv.mod_revision + 1
      else
        report("empty", name)
        create.start_revision = response.header.revision + 1
      end
      return is_canceled
    end
    local has_ended = connection:try("status", "watch", "watch", { create_request = create }, math.huge, handle)
    if has_ended and not is_canceled then
      report("status", "watch", 0)
    end
  end
end

local function hold_lease(connection)
  local lease = connection:call("write", "lease/grant", { TTL = LEASE_SECONDS })
  while lease do
    local renewed = connection:call("keep-alive", "lease/keepalive", { ID = lease.ID })
    if renewed and not renewed.TTL then
      return report("lease-lost")
    elseif renewed then
      report("ok", "renewal")
    end
    sleep(renewed and LEASE_SECONDS / 3 or INTERVAL_SECONDS)
  end
end

local steps = { write, read, hold_lease, watcher("busy"), watcher("quiet"), watcher("compacted"), watcher("progress") }
local tasks = {}
for index, step in ipairs(steps) do
  tasks[index] = coroutine.wrap(function()
    local connection = Connection.new()
    while true do
      step(connection)
      sleep(INTERVAL_SECONDS)
    end
  end)
end
while true do
  for _, resume in ipairs(tasks) do
    resume()
  end
  socket.sleep(POLL_SECONDS)
end
