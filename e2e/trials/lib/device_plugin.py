"""A device plugin that answers like NVIDIA's with its default strategy, `envvar`. It has just enough gRPC for the agent."""
import os, socket, struct, threading

PREFACE = b'PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n'
DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
END_STREAM, ACK, END_HEADERS = 1, 1, 4


def field(number, value):
    """A string or a message in protobuf, of less than 128 bytes."""
    value = value.encode() if isinstance(value, str) else value
    return bytes([number << 3 | 2, len(value)]) + value


def frame(kind, flags, stream, payload=b''):
    return len(payload).to_bytes(3, 'big') + struct.pack('>BBI', kind, flags, stream) + payload


def headers(stream, pairs, flags=0):
    block = b''.join(bytes([0, len(name)]) + name.encode() + bytes([len(value)]) + value.encode() for name, value in pairs.items())
    return frame(HEADERS, END_HEADERS | flags, stream, block)


def message(stream, body, flags=0):
    return frame(DATA, flags, stream, struct.pack('>BI', 0, len(body)) + body)


def messages(connection, reader):
    """Yields the stream and the body of each message of the peer."""
    while len(head := reader.read(9)) == 9:
        kind, flags, stream = struct.unpack('>BBI', head[3:])
        payload = reader.read(int.from_bytes(head[:3], 'big'))
        if kind in (SETTINGS, PING) and not flags & ACK:
            connection.sendall(frame(kind, ACK, 0, payload if kind == PING else b''))
        elif kind == DATA and payload:
            yield stream, payload[5:]


class Plugin:
    """Offers `ids` as nvidia.com/gpu to the agent whose kubelet.sock is in `folder`."""

    def __init__(self, folder, ids):
        # The real path can be too long for the address of a socket.
        self.folder, self.ids, self.has_sent_options = f'/proc/self/fd/{os.open(folder, os.O_RDONLY)}', ids, False
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(self.folder + '/nvidia-gpu.sock')
        self.listener.listen()
        threading.Thread(target=self.accept, daemon=True).start()
        self.register()

    def register(self):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(10)
            connection.connect(self.folder + '/kubelet.sock')
            call = {':method': 'POST', ':scheme': 'http', ':path': '/v1beta1.Registration/Register', ':authority': 'localhost',
                    'content-type': 'application/grpc', 'te': 'trailers'}
            body = field(1, 'v1beta1') + field(2, 'nvidia-gpu.sock') + field(3, 'nvidia.com/gpu')
            connection.sendall(PREFACE + frame(SETTINGS, 0, 0) + headers(1, call) + message(1, body, END_STREAM))
            next(messages(connection, connection.makefile('rb')))

    def accept(self):
        while True:
            threading.Thread(target=self.serve, args=self.listener.accept()[:1], daemon=True).start()

    def serve(self, connection):
        reader = connection.makefile('rb')
        try:
            reader.read(len(PREFACE))
            connection.sendall(frame(SETTINGS, 0, 0))
            for stream, request in messages(connection, reader):
                connection.sendall(self.response(stream, request))
        except ConnectionError:
            pass

    def response(self, stream, request):
        """The name of the method is compressed, so the calls are told apart by their order and their body."""
        start = headers(stream, {':status': '200', 'content-type': 'application/grpc'})
        end = headers(stream, {'grpc-status': '0'}, END_STREAM)
        if request:  # Allocate
            ids = ','.join(it for it in self.ids if it.encode() in request)
            return start + message(stream, field(1, field(1, field(1, 'NVIDIA_VISIBLE_DEVICES') + field(2, ids)))) + end
        if not self.has_sent_options:  # GetDevicePluginOptions
            self.has_sent_options = True
            return start + message(stream, b'') + end
        # ListAndWatch stays open.
        return start + message(stream, b''.join(field(1, field(1, it) + field(2, 'Healthy')) for it in self.ids))
