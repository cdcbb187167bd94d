MEMORY {
    FLASH (rx) : ORIGIN = 0, LENGTH = 256K
    RAM (rw) : ORIGIN = 0x20000000, LENGTH = 64K
}
ENTRY(start)
stack_end = ORIGIN(RAM) + LENGTH(RAM);
stack_start = stack_end - 0x2000;
SECTIONS {
    .text : { LONG(stack_end) KEEP(*(.vectors)) *(.text*) } > FLASH
    .rows : { *(.rodata.ROWS) } > FLASH
    .rodata : { *(.rodata*) *(.ARM.exidx*) . = ALIGN(4); } > FLASH
    .data : { data_start = .; *(.data*) data_end = .; } > RAM AT > FLASH
    .bss : { *(.bss*) *(COMMON) bss_end = .; } > RAM
    data_source = LOADADDR(.data);
}
