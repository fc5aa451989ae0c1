"""The network between the nodes of a cluster: each reaches each other one through a proxy of its own pair."""

import asyncio
import contextlib
import threading

CHUNK_BYTES = 1 << 18


class Network:
    """Proxies for all pairs of nodes. They run in a thread until `close`."""

    def __init__(self, delay_seconds=0, bytes_per_second=float("inf")):
        """Bytes arrive `delay_seconds` late in each direction, and no faster than that on one connection."""
        self.delay_seconds, self.bytes_per_second = delay_seconds, bytes_per_second
        self.cut_off, self.open, self.ports, self.servers = set(), {}, {}, []
        self.carried_bytes = {}
        # Further delay on all links of a node, by its ID, and pairs of IDs that cannot reach each other.
        self.node_delays, self.cut_links = {}, set()
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def call(self, work):
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(60)

    def link(self, source, target):
        """The address at which the node `source` reaches `target`; both have an `id` and a gRPC address."""
        pair = (source.id, target.id)
        if pair not in self.ports:
            self.ports[pair] = self.call(self._listen(pair, target.grpc))
        return f"127.0.0.1:{self.ports[pair]}"

    def cut(self, node):
        """Nothing passes between this node and the others; connections end."""
        self.call(self._cut(node.id))

    def cut_link(self, one, other):
        """Nothing passes between these two nodes."""
        self.call(self._cut_link({one.id, other.id}))

    def cut_way(self, source, target):
        """`source` cannot connect to `target`, which still connects to it."""
        self.cut_links.add((source.id, target.id))
        for writer, pair in list(self.open.items()):
            if pair == (source.id, target.id):
                self.loop.call_soon_threadsafe(writer.transport.abort)

    def heal(self):
        self.cut_off.clear()
        self.cut_links.clear()

    def delay(self, pair):
        return self.delay_seconds + sum(self.node_delays.get(node, 0) for node in pair)

    def carried(self, node):
        """Bytes that passed between this node and the others, in both directions."""
        return sum(count for pair, count in list(self.carried_bytes.items()) if node.id in pair)

    def close(self):
        async def end():
            for server in self.servers:
                server.close()
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self.call(end())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()

    async def _listen(self, pair, target):
        host, port = target.rsplit(":", 1)

        async def accept(reader, writer):
            with contextlib.suppress(asyncio.CancelledError):
                await self._connect(pair, (host, int(port)), reader, writer)

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        self.servers.append(server)
        return server.sockets[0].getsockname()[1]

    async def _cut(self, node):
        self.cut_off.add(node)
        for writer, pair in list(self.open.items()):
            if node in pair:
                writer.transport.abort()

    async def _cut_link(self, nodes):
        self.cut_links.add(frozenset(nodes))
        for writer, pair in list(self.open.items()):
            if set(pair) == nodes:
                writer.transport.abort()

    async def _connect(self, pair, target, reader, writer):
        writers = [writer]
        self.open[writer] = pair
        try:
            # The handshake of a connection has to travel, too.
            await asyncio.sleep(2 * self.delay(pair))
            if not self.cut_off & set(pair) and not {frozenset(pair), pair} & self.cut_links:
                far_reader, far_writer = await asyncio.open_connection(*target)
                writers.append(far_writer)
                self.open[far_writer] = pair
                await asyncio.gather(self._pass(pair, reader, far_writer), self._pass(pair, far_reader, writer))
        except OSError:
            pass  # a node that is down, or was cut off: the other side sees its connection end
        finally:
            for one in writers:
                self.open.pop(one, None)
                one.transport.abort()

    async def _pass(self, pair, reader, writer):
        """Copies until the end. What is late does not hold up what comes behind it."""
        late, free = asyncio.Queue(1024), 0

        async def deliver():
            with contextlib.suppress(OSError):
                while (item := await late.get()) is not None:
                    due, data = item
                    await asyncio.sleep(due - self.loop.time())
                    writer.write(data)
                    await writer.drain()
                writer.write_eof()

        delivery = asyncio.ensure_future(deliver())
        try:
            while data := await reader.read(CHUNK_BYTES):
                self.carried_bytes[pair] = self.carried_bytes.get(pair, 0) + len(data)
                free = max(free, self.loop.time()) + len(data) / self.bytes_per_second
                await late.put((free + self.delay(pair), data))
            await late.put(None)
            await delivery
        finally:
            delivery.cancel()
