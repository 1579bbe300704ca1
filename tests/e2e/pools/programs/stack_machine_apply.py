"""Each task clears the machine's stack, runs a program on it, and counts instructions."""

import operator
from multiprocessing import Pool

OPERATORS = {"+": operator.add, "-": operator.sub, "*": operator.mul}


class Machine:
    def __init__(self):
        self.variables = {}
        self.stack = []
        self.executed = 0

    def evaluate(self, source):
        self.stack.clear()
        for token in source.split():
            self.executed += 1
            if token in OPERATORS:
                right, left = self.stack.pop(), self.stack.pop()
                self.stack.append(OPERATORS[token](left, right))
            else:
                self.stack.append(int(token) if token.isdigit() else self.variables[token])
        return self.stack[-1]


if __name__ == "__main__":
    machine = Machine()
    script = [("width", "3 4 +"), ("height", "width 2 * 5 -"), ("area", "width height *")]
    with Pool(2) as pool:
        for name, source in script:
            machine.variables[name] = pool.apply(machine.evaluate, (source,))
    for name, value in machine.variables.items():
        print(name, "=", value)
