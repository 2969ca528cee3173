"""The callbacks by which gossip, DiLoCo and other layers answer a node's requests and add fields to its headers.

The hello is the header of the first message that each side sends in a conversation.
"""

from collections.abc import Awaitable, Callable

from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.network.transport import Conversation

Answer = Callable[[Conversation, Head], Awaitable[None]]


class Handlers:
    """The callbacks of a node. Each layer registers its own in its constructor, and keeps the state behind them.

    Once the node serves, the network's thread owns it. `Island.status` also reads the fields, from any thread.
    """

    def __init__(self) -> None:
        self._answers: dict[str, Answer] = {}
        self._listeners: list[Callable[[Head], None]] = []
        self._hello_fields: list[Callable[[], Head]] = []
        self._status_fields: list[Callable[[], Head]] = []

    def add_answer(self, request: str, answer: Answer) -> None:
        """Register the coroutine that answers one kind of request."""
        self._answers[request] = answer

    def add_listener(self, listener: Callable[[Head], None]) -> None:
        """Register a callback for the header of each first message from an island of this run."""
        self._listeners.append(listener)

    def add_to_hello(self, fields: Callable[[], Head]) -> None:
        """Register a source of fields for the header of each first message, ahead of those that were added earlier."""
        self._hello_fields.insert(0, fields)

    def add_to_status(self, fields: Callable[[], Head]) -> None:
        """Register a source of fields for the island's status."""
        self._status_fields.append(fields)

    def answer_to(self, request: str) -> Answer | None:
        """Return the coroutine that answers this kind of request, if one is registered."""
        return self._answers.get(request)

    def notify(self, head: Head) -> None:
        """Pass a received header to all listeners."""
        for listener in self._listeners:
            listener(head)

    def hello(self) -> Head:
        """Collect the registered fields for the header of a first message."""
        return {key: value for fields in self._hello_fields for key, value in fields().items()}

    def status(self) -> Head:
        """Collect the registered fields for the island's status."""
        return {key: value for fields in self._status_fields for key, value in fields().items()}
