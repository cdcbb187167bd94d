"""A whole sensor node for a Pico W: it reads, records, predicts, takes part in runs, and sleeps.

A DHT22 is at pin 15, a sensor of soil moisture at pin 26, and at pin 14 a switch to ground, which
the gardener closes while the plant is thirsty. The LED shows the model's answer.
"""

import time

import dht
import hierfl_micro
import machine

PERIOD_MS = 600_000  # from one reading to the next

air = dht.DHT22(machine.Pin(15))
soil = machine.ADC(26)
switch = machine.Pin(14, machine.Pin.IN, machine.Pin.PULL_UP)
led = machine.Pin("LED", machine.Pin.OUT)


def read_sensors():
    """Return a row, or None if the DHT22 has not answered."""
    try:
        air.measure()
    except OSError:
        return None
    return {
        "temperature": air.temperature(),
        "humidity": air.humidity(),
        "soil": soil.read_u16() / 655.35,  # in percent
        "plant": "fine" if switch.value() else "thirsty",
    }


client = hierfl_micro.Client(stays=True)
watchdog = machine.WDT(timeout=8000)  # after the client is compiled, which takes seconds
while True:
    read_at = time.ticks_ms()
    row = read_sensors()
    client.record(row)
    if row and client.model:
        led.value(client.model.predict(row) == "thirsty")
    while time.ticks_diff(time.ticks_ms(), read_at) < PERIOD_MS:
        watchdog.feed()
        if client.pause_s > 4:
            client.flush()
            machine.lightsleep(4000)
        else:
            client.serve(1)
