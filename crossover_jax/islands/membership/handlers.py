"""How the layers above a node take part in its conversations."""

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
        self._answers[request] = answer

    def add_listener(self, listener: Callable[[Head], None]) -> None:
        """It gets the header of each first message from an island of this run."""
        self._listeners.append(listener)

    def add_to_hello(self, fields: Callable[[], Head]) -> None:
        """These go into the header of each first message, ahead of those that were added earlier."""
        self._hello_fields.insert(0, fields)

    def add_to_status(self, fields: Callable[[], Head]) -> None:
        self._status_fields.append(fields)

    def answer_to(self, request: str) -> Answer | None:
        return self._answers.get(request)

    def notify(self, head: Head) -> None:
        for listener in self._listeners:
            listener(head)

    def hello(self) -> Head:
        return {key: value for fields in self._hello_fields for key, value in fields().items()}

    def status(self) -> Head:
        return {key: value for fields in self._status_fields for key, value in fields().items()}
